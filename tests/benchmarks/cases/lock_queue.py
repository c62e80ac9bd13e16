"""A lock for which many clients wait: how long it stays free between two holders, and what a waiter costs."""

import asyncio
import json
import math
import time
from functools import partial

from raftkit_http import Client

from ..cluster import LIMIT_SECONDS, get, raftkit_servers, until
from ..measure import Pace, Row, figure, percentile, resident_mib

FEW = 10


class Workers:
    """Each has a client, and queues again after holding the lock. The holder keeps it unless a measurement runs."""

    def __init__(self, url: str, group: asyncio.TaskGroup) -> None:
        self._url = url
        self._group = group
        self._tasks: list[asyncio.Task[None]] = []
        self._moving = asyncio.Event()
        self._released_at = 0.0
        self._gaps: list[float] = []

    async def _work(self) -> None:
        async with Client([self._url], timeout=LIMIT_SECONDS) as client:
            while True:
                async with client.lock("queue", wait=math.inf):
                    self._gaps.append((time.perf_counter() - self._released_at) * 1000)
                    await self._moving.wait()
                    self._released_at = time.perf_counter()

    async def grow(self, waiting: int) -> None:
        """Returns when one worker holds the lock and so many wait."""
        while (count := len(self._tasks)) <= waiting:
            self._tasks.append(self._group.create_task(self._work()))
            await asyncio.sleep(0.003)  # spreads their keep-alives
            if count == waiting or count % 50 == 49:
                await until(partial(self._are_waiting, count))

    async def _are_waiting(self, count: int) -> bool:
        return bool(json.loads(await get(f"{self._url}/v1/places/lock/queue"))["data"]["waiting"] == count)

    async def median_gap_ms(self, seconds: float) -> float:
        self._gaps.clear()
        self._moving.set()
        await asyncio.sleep(seconds)
        self._moving.clear()
        return percentile(self._gaps, 0.5)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()


async def lock_queue(pace: Pace) -> list[Row]:
    rows, memory = [], []
    async with raftkit_servers("--storage", pace.storage) as servers, asyncio.TaskGroup() as group:
        workers = Workers(await servers.leader(), group)
        for waiting in (FEW, pace.many):
            await workers.grow(waiting)
            memory.append(resident_mib(servers.pids))
            gaps = [await workers.median_gap_ms(pace.seconds) for _ in range(pace.runs)]
            rows.append(figure(f"a lock passes to the next of {waiting:,} waiting clients", "ms", *gaps))
        workers.stop()
    each = (memory[1] - memory[0]) * 1024 / (pace.many - FEW)
    return [*rows, figure("memory of a waiting client, in all nodes together", "KiB", each)]
