"""Thousands of watches: what idle ones cost other callers, and how soon they resume after a failover."""

import asyncio
import os
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from raftkit_core.types.keys import KeyRange
from raftkit_http import Client

from ..baselines.etcd import etcd_cluster
from ..cluster import LIMIT_SECONDS, TESTS, Program, addresses, leader_of, raftkit_servers, running
from ..measure import VALUE, Pace, Row, Sample, figure, tell
from ..watching_node import Shop, delays_ms, idle_watches
from .beside_etcd import PYTHON, RAFTKIT

WRITES_PER_SECOND = 250
ETCD_RETRY_SECONDS = 0.3
"""A write that a member of etcd has passed to the dead leader would wait for seconds."""
ETCD_WRITES_MAX = 32
"""Without a bound, the retries of a slow election keep the client too busy to finish any of them in time."""


async def waiting(pace: Pace) -> list[Row]:
    """A node serves at most 2,048 watched queries over HTTP, so those are spread over the leader and a follower."""
    members = addresses()
    flags = "--storage", pace.storage, "--state-machine", "import:benchmarks.watching_node:Shop"
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        program = partial(Program, "watching_node", members=members, folder=folder, storage=pace.storage)
        async with running(*(program(node_id=name) for name in members)) as programs:
            leader = await leader_of(programs)
            rows = await _delays(
                "embedded", lambda watches: leader.ask("delays_ms", watches=watches, seconds=pace.seconds), pace
            )
    async with raftkit_servers(*flags, environment={"PYTHONPATH": str(TESTS)}) as servers, AsyncExitStack() as stack:
        url = await servers.leader()
        urls = url, next(each for each in servers.urls.values() if each != url)
        clients = [Client([each], discover=False, timeout=LIMIT_SECONDS) for each in urls]
        shops = [Shop(await stack.enter_async_context(client)) for client in clients]

        async def over_http(watches: int) -> tuple[float, float]:
            async with idle_watches(shops, watches):
                found = await delays_ms(shops[0], pace.seconds)
            await asyncio.sleep(pace.seconds)  # the nodes close the watches
            return found

        return rows + await _delays("over HTTP", over_http, pace)


async def _delays(how: str, measure: Callable[[int], Awaitable[Any]], pace: Pace) -> list[Row]:
    loads = {"alone": 0, f"beside {4 * pace.many:,} idle watches": 4 * pace.many}
    turns = [{name: await measure(watches) for name, watches in loads.items()} for _ in range(pace.runs)]
    return [
        figure(f"from a write to {what}, {how}, {name}", "ms", *(turn[name][column] for turn in turns))
        for column, what in enumerate(("a waiting `take()`", "a watch's result"))
        for name in loads
    ]


class _Cluster(NamedTuple):
    """One client's calls. Its watches begin at the leader, and its writes succeed after a failover too."""

    leader_pid: int
    watch: Callable[[str], AsyncIterator[object]]
    put: Callable[[str], Awaitable[object]]
    delete_prefix: Callable[[str], Awaitable[object]]


@asynccontextmanager
async def _raftkit(pace: Pace) -> AsyncIterator[_Cluster]:
    async with raftkit_servers("--storage", pace.storage) as servers:
        leader = await servers.leader()
        names = sorted(servers.urls, key=lambda name: servers.urls[name] != leader)
        async with Client([servers.urls[name] for name in names], timeout=LIMIT_SECONDS, retry_writes=True) as client:
            first = (await client.kv_put("first", VALUE)).revision
            yield _Cluster(
                servers.processes[names[0]].pid,
                lambda prefix: client.watch(prefix, first),
                lambda key: client.kv_put(key, VALUE),
                lambda prefix: client.kv_delete_range(KeyRange.of_prefix(prefix)),
            )


@asynccontextmanager
async def _etcd(pace: Pace) -> AsyncIterator[_Cluster]:
    """aetcd knows one member, so the watches are opened again here, each after the last revision that it has seen."""
    import aetcd

    async def watch(prefix: str) -> AsyncIterator[object]:
        revision = first
        for client in at_leader, at_follower:
            with suppress(Exception):
                async with opening:  # aetcd opens one at a time, and would wake all that wait for each
                    events = await client.watch_prefix(prefix.encode(), start_revision=revision + 1)
                async for event in events:
                    revision = event.kv.mod_revision
                    yield event

    async def retried(call: Callable[[], Awaitable[object]]) -> object:
        while True:
            with suppress(Exception):
                return await asyncio.wait_for(call(), ETCD_RETRY_SECONDS)
            await asyncio.sleep(0.05)

    async def put(key: str) -> object:
        async with writing:
            return await retried(lambda: at_follower.put(key.encode(), VALUE))

    opening = asyncio.Lock()
    writing = asyncio.Semaphore(ETCD_WRITES_MAX)
    async with etcd_cluster() as etcd, etcd.python_clients(1) as (at_leader,):
        leader = etcd._urls.index(await etcd.leader())
        async with aetcd.Client("127.0.0.1", int(etcd._urls[leader - 1].rpartition(":")[2])) as at_follower:
            first = (await at_follower.put(b"first", VALUE)).header.revision
            yield _Cluster(
                etcd.pids[leader],
                watch,
                put,
                lambda prefix: retried(lambda: at_follower.delete_prefix(prefix.encode())),
            )


async def _resume_seconds(cluster: _Cluster, watches: int, seconds: float) -> float:
    """Kill the leader, and delete all watched keys. Other keys are written steadily, and none of that may fail."""

    async def follow(prefix: str) -> None:
        async with aclosing(cluster.watch(prefix)) as changes:
            async for _ in changes:
                seen.release()

    async def write_steadily() -> None:
        began = time.perf_counter()
        for number in count():
            await asyncio.sleep(began + number / WRITES_PER_SECOND - time.perf_counter())
            group.create_task(cluster.put(f"other/{number}"))

    async def until_all_have_a_change() -> None:
        for _ in prefixes:
            await seen.acquire()

    seen, prefixes = asyncio.Semaphore(0), [f"users/{number}/" for number in range(watches)]
    async with asyncio.timeout(LIMIT_SECONDS), asyncio.TaskGroup() as group:
        tasks = [group.create_task(follow(prefix)) for prefix in prefixes]
        for start in range(0, watches, 50):
            await asyncio.gather(*map(cluster.put, prefixes[start : start + 50]))
        await until_all_have_a_change()
        tasks.append(group.create_task(write_steadily()))
        await asyncio.sleep(2 * seconds)
        began = time.perf_counter()
        os.kill(cluster.leader_pid, signal.SIGKILL)
        await cluster.delete_prefix("users/")
        await until_all_have_a_change()
        ended = time.perf_counter()
        for task in tasks:
            task.cancel()
    return ended - began


async def resuming(pace: Pace) -> list[Row]:
    watches = 5 * pace.many
    what = f"{watches:,} watches resume after `kill -9` of the leader, at {WRITES_PER_SECOND} writes a second"
    rows = {start: Row(what, who, "s", []) for who, start in ((RAFTKIT, _raftkit), (PYTHON, _etcd))}
    for _ in range(pace.runs):
        for start, row in rows.items():
            async with start(pace) as cluster:
                row.samples.append(Sample(await _resume_seconds(cluster, watches, pace.seconds)))
            tell(f"{what}, {row.who}: {row.samples[-1].value:.2f} s")
    return list(rows.values())
