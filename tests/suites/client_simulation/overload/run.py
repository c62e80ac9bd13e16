"""Runs one case of overload."""

import asyncio
import re
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from simulated_machine import simulated_machine

from raftkit_core import Config
from raftkit_core.errors import RaftError
from raftkit_core.runtime.proposals import ClientWrites
from raftkit_core.testing.virtual_time import OWNER
from raftkit_http import Client
from suites.client_simulation.cluster import Cluster, spawn
from suites.client_simulation.overload import bystanders
from suites.client_simulation.overload.bottlenecks import BOTTLENECKS, CAPACITY, Archive
from suites.client_simulation.overload.ways import WAYS
from suites.client_simulation.run import logging_to


class Pattern(NamedTuple):
    """The load lasts for ``seconds``, and changes among the multiples ``loads`` of the capacity every 5 s."""

    loads: tuple[float, ...]
    seconds: int = 40
    transfer_at: int | None = None


PATTERNS = {
    "twice": Pattern((2,)),
    "tenfold": Pattern((10,)),
    "waves": Pattern((4, 0.5)),
    "transfer": Pattern((2,), 50, transfer_at=10),
}


class Call(NamedTuple):
    key: str
    began: float
    ended: float
    error: RaftError | None


@dataclass
class Result:
    pattern: Pattern
    calls: list[Call] = field(default_factory=list)
    applied: Counter | None = None
    """How often each key was written; None if the load has only queries."""
    arrivals: Counter = field(default_factory=Counter)
    """How often each key has reached a leader."""
    elections: int = 0
    recovery_seconds: float = 0
    failures: list[str] = field(default_factory=list)


def run(bottleneck, way, pattern, seed=0):
    result = Result(PATTERNS[pattern])

    def append(self, writes, now, original=ClientWrites.append):
        for write in writes if self._engine.is_leader else ():
            result.arrivals.update(key.decode() for key in re.findall(rb"load/\d+", b" ".join(write.payloads)))
        original(self, writes, now)

    with pytest.MonkeyPatch.context() as patch, logging_to(result.failures, False), simulated_machine(seed) as runner:
        BOTTLENECKS[bottleneck].scale_limits(patch)
        patch.setattr(ClientWrites, "append", append)
        runner.get_loop().ends_at = 600
        runner.run(_play(BOTTLENECKS[bottleneck], WAYS[way], result, seed))
    return result


async def started(bottleneck, seed, stack):
    """Return a cluster in which n1 leads."""
    OWNER.set("bystander")
    plan = SimpleNamespace(has_segments=False, config=Config(), seed=seed, machines=[bottleneck.make_machine] * 4)
    cluster = Cluster(asyncio.get_running_loop(), plan, [], None)
    for host in cluster.hosts:
        await host.start()
        stack.push_async_callback(host.stop)
    first = cluster.members[0]
    await spawn(first.process, first.raft.initialize({host.name: host.node for host in cluster.members}))
    await asyncio.sleep(3)
    assert cluster.leader is first
    return cluster


async def _play(bottleneck, make_way, result, seed):
    async with AsyncExitStack() as stack:
        cluster = await started(bottleneck, seed, stack)
        way = make_way(cluster)
        await spawn(way.process, way.open(stack))
        client = await stack.enter_async_context(Client([way.host.url]))
        await _overload(cluster, bottleneck, way, client, result, Random(seed))


async def _overload(cluster, bottleneck, way, client, result, random):
    now = cluster.loop.time

    async def call(key):
        began = now()
        error = None
        try:
            await getattr(way, bottleneck.call)(key, bottleneck.value)
        except RaftError as raised:
            error = raised.with_traceback(None)
        return Call(key, began - start, now() - start, error)

    is_class = bottleneck.call == "store"
    pattern = result.pattern
    calls = []
    term = (await client.status()).term
    try:
        async with (
            bystanders.lock_holder(client, cluster),
            (bystanders.timer if is_class else bystanders.lease_holder)(client, cluster),
            bystanders.operator(client, cluster),
            bystanders.beside(_transfer(client, pattern.transfer_at)),
        ):
            await asyncio.sleep(1)
            bottleneck.narrow(cluster)
            start = now()
            while (seconds := now() - start) < pattern.seconds:
                calls.append(spawn(way.process, call(f"load/{len(calls)}")))
                load = pattern.loads[int(seconds / 5) % len(pattern.loads)]
                await asyncio.sleep(random.uniform(0.5, 1.5) / (load * CAPACITY))
    except (RaftError, AssertionError) as error:
        result.failures.append(f"a bystander: {error!r}")
    while result.recovery_seconds < 60:
        probe = await spawn(way.process, call("probe"))
        result.recovery_seconds = probe.began - pattern.seconds
        if probe.error is None and probe.ended - probe.began < 0.5:
            break
        await asyncio.sleep(0.5)
    result.calls = await asyncio.gather(*calls)
    result.elections = (await client.status()).term - term
    if is_class:
        result.applied = Counter(await Archive(client).stored())
    elif bottleneck.call == "put":
        result.applied = (cluster.leader or way.host).machine.applied_keys


async def _transfer(client, seconds):
    if seconds is not None:
        await asyncio.sleep(seconds)
        await client.admin.transfer_leader("n2")
