"""Random mixes of callers, with unequal costs, rates and timeouts. Many are near what the cluster can do in time."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from math import exp, log
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from simulated_machine import simulated_machine

from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.cluster import outcome
from suites.client_simulation.cluster import spawn
from suites.client_simulation.overload.run import started
from suites.client_simulation.overload.ways import WAYS_WITH_A_TIMEOUT
from suites.client_simulation.run import logging_to

TOO_MUCH = {
    0, 3, 5, 6, 13, 16, 18, 19, 23, 24, 26, 28, 30, 33, 34, 35, 37, 38, 51, 59, 61, 62, 64, 68, 75, 85, 86, 90, 91,
    98, 101, 103, 106, 116, 118, 120, 131,
}  # fmt: skip
"""With these seeds, writes fail with release 0.1.19 too, which serves them in the order of their arrival."""
SEEDS = [seed for seed in range(137) if seed not in TOO_MUCH]


class PricedKeys(KvStateMachine):
    """A key is the seconds that its write takes."""

    new_in = KvStateMachine.new_in
    batch_seconds = 0

    async def apply(self, batch):
        await asyncio.sleep(self.batch_seconds + sum(float(entry.command.key) for entry in batch.entries))
        return super().apply(batch)


class Caller(NamedTuple):
    way: str
    begins: float
    writes: int
    cost: float
    within: float
    timeout: float


class Workload(NamedTuple):
    callers: list[Caller]
    earlier_cost: float
    """That of a few writes before the callers begin."""
    batch_seconds: float
    sync_seconds: float


def workload(seed):
    random = Random(seed)

    def between(least, most):
        return round(exp(random.uniform(log(least), log(most))), 3)

    def caller():
        cost = random.choice([0, between(0.002, 0.05), between(0.02, 0.5)])
        timeout = random.choice([2, 5, 5, 10, 30, 120])
        within = random.choice([0, between(1, 8)])
        work = random.uniform(0.05, 0.9) * min(within + timeout, 15)
        writes = min(int(work / cost) + 1, 300) if cost else int(between(5, 300))
        return Caller(random.choice(list(WAYS_WITH_A_TIMEOUT)), between(1, 8), writes, cost, within, timeout)

    callers = [caller() for _ in range(random.randint(2, 4))]
    return Workload(callers, random.choice(callers).cost, random.choice([0, 0, 0.01, 0.1]), between(0.001, 0.05))


def failures(seed):
    """Return how many writes of each caller have failed."""
    failed = Counter()
    with logging_to([], False), simulated_machine(seed) as runner:
        runner.get_loop().ends_at = 600
        runner.run(_play(workload(seed), seed, failed))
    return dict(failed)


async def _play(plan, seed, failed):
    async def write(caller, way):
        if error := await outcome(way.put(str(caller.cost), b"")):
            failed[caller, type(error).__name__] += 1

    async def offer(caller, way):
        await asyncio.sleep(caller.begins)
        async with asyncio.TaskGroup() as writes:
            for _ in range(caller.writes):
                writes.create_task(write(caller, way))
                if caller.within:
                    await asyncio.sleep(caller.within / caller.writes)

    async with AsyncExitStack() as stack:
        cluster = await started(SimpleNamespace(make_machine=PricedKeys), seed, stack)
        for host in cluster.members:
            host.machine.batch_seconds = plan.batch_seconds
            host.disk.at_once, host.disk.latency = 0, (plan.sync_seconds,) * 2
        ways = {}
        for caller in plan.callers:
            way = WAYS_WITH_A_TIMEOUT[caller.way](cluster, caller.timeout, callers=1, site=f"site{len(ways)}")
            await spawn(way.process, way.open(stack))
            await spawn(way.process, way.put(str(plan.earlier_cost), b""))
            ways[caller] = way
        await asyncio.gather(*(spawn(way.process, offer(caller, way)) for caller, way in ways.items()))
