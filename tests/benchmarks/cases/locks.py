"""Locks: one client beside etcd, and a line of 1,000 workers beside one of 10.

``python -m benchmarks.cases.locks URL…`` is the process of the workers, driven by lines of JSON.
"""

from __future__ import annotations

import asyncio
import gc
import json
import resource
import shutil
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec

from raftkit_cli.event_loop import loop_factory
from raftkit_core.network import places
from raftkit_core.network.places import WAIT_SECONDS
from raftkit_http import Client

from ..baselines.etcd import EtcdCluster, etcd_cluster
from ..cluster import RaftkitCluster, Worker, raftkit_cluster
from ..drive import closed_loop
from ..measure import Contender, Row, Sample, Setting, measure, percentile, single
from . import processes

if TYPE_CHECKING:
    from ..suite import Pace, Progress

FEW, MANY = 10, 1000
KEEP_ALIVE_SECONDS = 4.5
"""Workers start evenly over this time, so that every run meets its share of their keep-alives."""


def _setting(client: str, outstanding: int, transport: str = "WebSocket, loopback") -> Setting:
    usual = processes.in_leader_setting("sqlite", 0, outstanding)
    return msgspec.structs.replace(usual, client=client, payload="-", transport=transport)


async def _metric(url: str, *prefixes: str) -> float:
    """The sum of the server's counters that begin so."""
    async with aiohttp.ClientSession() as http, http.get(f"{url}/metrics") as answer:
        return sum(float(line.split()[-1]) for line in (await answer.text()).splitlines() if line.startswith(prefixes))


# --- one client -----------------------------------------------------------------------------------------------------


async def lock_alone(pace: Pace, progress: Progress) -> AsyncIterator[list[Row]]:
    """One client at the leader acquires and releases. Round trips are the requests that the server has counted."""
    case = "a lock acquired and released"
    contenders: list[Contender] = []
    trips: list[Row] = []

    async def add(
        name: str, setting: Setting, once: Callable[[int], Awaitable[None]], asked: Callable[[], Awaitable[float]]
    ) -> None:
        await once(0)
        before = await asked()
        for _ in range(20):
            await once(0)
        trips.append(single(f"{case}, round trips", name, "requests", setting, (await asked() - before) / 20))
        run = partial(closed_loop, once, 1, pace.seconds, every=True)
        contenders.append(Contender(name=name, setting=setting, run=run))

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(raftkit_cluster("sqlite", hold_levels=False))
        url = cluster.addresses[await cluster.leader()]
        client = await stack.enter_async_context(Client([url]))

        async def ours(_: int) -> None:
            async with client.lock("alone"):
                pass

        asked = partial(_metric, url, 'raftkit_http_requests_total{route="/v1/places')
        await add("raftkit", _setting("remote, at the leader", 1), ours, asked)
        if shutil.which("etcd") and find_spec("aetcd"):
            etcd = await stack.enter_async_context(etcd_cluster())
            setting = msgspec.structs.replace(processes.etcd(etcd, 1, 0, 0).setting, payload="-")
            asked = partial(_metric, f"http://127.0.0.1:{etcd._port}", "grpc_server_started_total")
            for name, once in (await _etcd_recipes(etcd, stack)).items():
                await add(f"etcd {etcd.version}, {name}", setting, once, asked)
            contenders[0].against, contenders[0].goal = contenders[1].name, 1.5
            trips[1].against, trips[1].ratio, trips[1].goal = "raftkit", trips[1].median / trips[0].median, 1.5
        else:
            progress("etcd or aetcd is not installed: locks are compared with nothing")
        yield await measure(case, contenders, pace.runs, progress)
    yield trips


async def _etcd_recipes(etcd: EtcdCluster, stack: AsyncExitStack) -> dict[str, Callable[[int], Awaitable[None]]]:
    """The lock of the Python client, which takes a lease each time; and the least that a lock in etcd can cost."""
    (client,) = await stack.enter_async_context(etcd._clients(1))
    lease, steps = await client.lease(3600), client.transactions

    async def usual(_: int) -> None:
        async with client.lock(b"alone", ttl=3600):
            pass

    async def with_one_lease(_: int) -> None:
        is_held, _ = await client.transaction([steps.create(b"kept") == 0], [steps.put(b"kept", b"", lease=lease)], [])
        assert is_held
        await client.delete(b"kept")

    return {"aetcd's lock": usual, "one lease for all locks": with_one_lease}


# --- a long line ----------------------------------------------------------------------------------------------------


async def lock_line(pace: Pace, progress: Progress) -> AsyncIterator[list[Row]]:
    """Workers with a client each wait for one lock; a third begins at each node. One line exists at a time, so that the
    short one does not pay for the processor time of the long one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 8192 if hard < 0 else min(hard, 8192)), hard))
    never = {"type": "Never"}  # a snapshot would meet some runs only
    async with (
        raftkit_cluster("sqlite", hold_levels=False, snapshot_policy=never) as cluster,
        AsyncExitStack() as stack,
    ):
        crowd = await Worker.start(sys.executable, "-m", __name__, *cluster.addresses.values())
        stack.push_async_callback(crowd.stop)
        yield await _costs(cluster, crowd)
        writing, write = processes.remote(cluster, "sqlite", 64, 3 * pace.seconds, 100)

        async def hand_over() -> Sample:
            return Sample(**await crowd.ask({"hand over": pace.seconds}))

        async def beside(workers: int, run: Callable[[], Any]) -> Any:
            await crowd.ask({"workers": workers}, 120)
            return await run()

        for case, setting, run, unit, target, runs in (
            ("hand-over of a lock", _setting("remote, a client each", 1), hand_over, "ms", 1.5, pace.runs),
            ("writes beside a lock", writing, write, "ops/s", 0.9, pace.runs**2),  # a small difference needs many
        ):
            few, many = (
                Contender(name=f"raftkit, {count:,} wait", setting=setting, run=partial(beside, count, run), unit=unit)
                for count in (FEW, MANY)
            )
            many.against, many.must, many.at_most = few.name, target, unit == "ms"
            yield await measure(case, [few, many], runs, progress)


async def _costs(cluster: RaftkitCluster, crowd: Worker) -> list[Row]:
    """What the further workers add to the three nodes together."""

    async def of_nodes(figure: str) -> float:
        return sum([(await node.ask({"do": "status"}))[figure] for node in cluster.workers.values()])

    memory, shares = [], []
    for workers in (FEW, MANY):
        await crowd.ask({"workers": workers}, 120)
        before = await of_nodes("cpu")
        await asyncio.sleep(KEEP_ALIVE_SECONDS)
        shares.append((await of_nodes("cpu") - before) / KEEP_ALIVE_SECONDS * 100)
        memory.append(await of_nodes("resident_bytes") / 1024 / (MANY - FEW))
    case, setting = f"{MANY:,} wait for a lock", _setting("remote, a client each", MANY)
    return [
        single(
            case, "raftkit, memory of all nodes", "KiB a worker", setting, memory[1] - memory[0], must=100, at_most=True
        ),
        single(case, "raftkit, processor of all nodes", "% of a core", setting, shares[1] - shares[0]),
    ]


class Crowd:
    """Workers that enter the line again after each turn. The holder keeps the lock unless hand-overs are measured."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._workers: list[asyncio.Task[None]] = []
        self._moving = asyncio.Event()
        self._left_at = 0.0
        self._hand_overs: list[float] = []

    async def _work(self, number: int) -> None:
        first = number % len(self._urls)
        async with Client(self._urls[first:] + self._urls[:first], timeout=30) as client:
            while True:
                async with client.lock("line"):
                    self._hand_overs.append((time.perf_counter() - self._left_at) * 1000)
                    await self._moving.wait()
                    self._left_at = time.perf_counter()

    async def resize(self, waiting: int) -> None:
        """Returns when one worker holds the lock and so many wait."""
        while len(self._workers) > waiting + 1:
            ending = [self._workers.pop() for _ in range(min(50, len(self._workers) - waiting - 1))]
            for worker in ending:
                worker.cancel()
            await asyncio.wait(ending)
        began = time.perf_counter()
        while (number := len(self._workers)) <= waiting:
            # As in a line that has grown slowly, first waits end evenly, from when the last worker has come.
            places.WAIT_SECONDS = KEEP_ALIVE_SECONDS * (1 - number / MANY) + WAIT_SECONDS * (number % 50 + 1) / 50
            self._workers.append(asyncio.create_task(self._work(number)))
            await asyncio.sleep(began + KEEP_ALIVE_SECONDS * number / MANY - time.perf_counter())
        places.WAIT_SECONDS = WAIT_SECONDS
        async with aiohttp.ClientSession(self._urls[0]) as http:
            while True:
                ended, _ = await asyncio.wait(self._workers, timeout=0.2)
                for worker in ended:
                    worker.result()
                async with http.get("/v1/places/lock/line") as answer:
                    if (await answer.json())["data"]["waiting"] == waiting:
                        break
        gc.collect()

    async def hand_over(self, seconds: float) -> Sample:
        """From the end of one block to the beginning of the next."""
        self._hand_overs.clear()
        self._moving.set()
        await asyncio.sleep(seconds)
        self._moving.clear()
        median = statistics.median(self._hand_overs)
        return Sample(median, median, percentile(self._hand_overs, 0.99))


async def _serve(urls: list[str]) -> None:
    crowd = Crowd(urls)
    print("{}", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        order = json.loads(line)
        answer = await (crowd.resize(order["workers"]) if "workers" in order else crowd.hand_over(order["hand over"]))
        print(json.dumps(msgspec.to_builtins(answer or {})), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory("auto")) as runner:
        runner.run(_serve(sys.argv[1:]))
