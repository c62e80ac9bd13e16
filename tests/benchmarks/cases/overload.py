"""Acknowledged against offered load. The three nodes share one core, and the callers have another."""

import asyncio
import gc
import itertools
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Put
from raftkit_http import Client

from ..box_office import office_servers, tutorial
from ..cluster import raftkit_servers
from ..measure import SEGMENTS, VALUE, Pace, Row, Sample, closed_loop, cpu_seconds, tell

LOADS = (0.5, 1, 2, 3)
"""The offered loads, as multiples of the capacity."""
CLIENTS = 4
CALLERS = 2048
"""Fewer would understate the capacity, because their batches are smaller."""
CAPACITY_TIMEOUT = 60
"""On a slow core, so many callers wait longer than the default timeout allows. The offered loads have the default."""
SECONDS = 10
"""A load is offered for twice this time, and the second half counts."""
UNIT = "% of the capacity acknowledged"

Call = Callable[[], Awaitable[object]]


def _put(client: Client, number: int) -> Awaitable[object]:
    return client.kv_transaction([Put(f"{number % 1000}/{part}", VALUE) for part in range(16)])


def _hold(client: Client, number: int) -> Awaitable[object]:
    return tutorial.Office(client).hold(*[str(number)] * 3)


SUBJECTS = {
    "sqlite-kv": (partial(raftkit_servers, "--storage", SEGMENTS, "--state-machine", "sqlite-kv:kv.db"), _put),
    "the tutorial's class": (office_servers, _hold),
}


async def overload(pace: Pace) -> list[Row]:
    seconds = SECONDS if pace.warms_up else pace.seconds
    rows = []
    for who in SUBJECTS:
        capacities = []
        shares = []
        for load in LOADS if pace.warms_up else LOADS[:1]:
            capacities.append(await _capacity(who, seconds))  # anew, because a virtual computer changes its speed
            before = capacities[-1].value
            async with _cluster(who) as (call, pids):
                rate = await _offer(call, load * before, seconds, pids)
            shares.append(Row(f"{100 * load:.0f} % offered", who, UNIT, [Sample(100 * rate / before)]))
        rows += [Row("capacity", who, "per second", capacities), *shares]
    return rows


async def _capacity(who: str, seconds: float) -> Sample:
    async with _cluster(who, timeout=CAPACITY_TIMEOUT) as (call, pids):
        return await closed_loop([call] * CALLERS, seconds, pids, warm_up_calls=2)


@asynccontextmanager
async def _cluster(who: str, **options: float) -> AsyncIterator[tuple[Call, list[int]]]:
    start, call = SUBJECTS[who]
    cores = os.sched_getaffinity(0)
    numbers = itertools.count()
    async with AsyncExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, {min(cores)})
        servers = await stack.enter_async_context(start())
        os.sched_setaffinity(0, {max(cores)})
        url = await servers.leader()
        clients = itertools.cycle([await stack.enter_async_context(Client([url], **options)) for _ in range(CLIENTS)])
        gc.collect()
        gc.disable()  # with 100,000 waiting callers, its pauses would interrupt the load
        stack.callback(gc.enable)
        yield lambda: call(next(clients), next(numbers)), servers.pids


async def _offer(call: Call, rate: float, seconds: float, pids: list[int]) -> float:
    """Begin ``rate`` calls a second, whatever the responses are. Return the rate of those that succeed."""
    outcomes: Counter[str] = Counter()
    began = time.perf_counter()
    cpu_before = cpu_seconds(pids)

    async def count() -> None:
        outcome = "acknowledged"
        try:
            await call()
        except RaftError as error:
            outcome = error.code
        if seconds <= time.perf_counter() - began < 2 * seconds:
            outcomes[outcome] += 1

    begun = 0
    async with asyncio.TaskGroup() as callers:
        while (elapsed := time.perf_counter() - began) < 2 * seconds:
            while begun < rate * elapsed:
                callers.create_task(count())
                begun += 1
            await asyncio.sleep(0.002)
        busy = (cpu_seconds(pids) - cpu_before) / elapsed
    tell(f"{begun / elapsed:,.0f} offered per second: {dict(outcomes)}; the nodes' core is {busy:.0%} busy")
    return outcomes["acknowledged"] / seconds
