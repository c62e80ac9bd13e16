"""A program that embeds a node of :class:`Shop`, and measures how soon a waiting caller learns of a write."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any

from raftkit_core import Node, Raft, Replicated, ServerState, command, open_raft, query
from raftkit_core.recipes import WorkQueue

from .cluster import LIMIT_SECONDS, answer_requests

GAP_SECONDS = 0.06
"""The time between two writes. It exceeds the pause between two results of a watch."""


class Shop(Replicated, name="shop/1", run_on="leader"):
    states: dict[str, int]
    jobs: WorkQueue[int]

    @command
    def advance(self, order: str) -> None:
        self.states[order] = self.states.get(order, 0) + 1

    @query
    def state(self, order: str) -> int:
        return self.states.get(order, 0)


@asynccontextmanager
async def idle_watches(shops: Sequence[Shop], count: int) -> AsyncIterator[None]:
    """Watch ``count`` orders that never change, spread over ``shops``."""

    async def follow(shop: Shop, number: int) -> None:
        async with aclosing(shop.state(f"idle/{number}").watch()) as results:
            async for _ in results:
                begun.release()

    begun = asyncio.Semaphore(0)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(follow(shop, number)) for number, shop in zip(range(count), cycle(shops))]
        for _ in tasks:
            await begun.acquire()
        yield
        for task in tasks:
            task.cancel()


async def _delay_ms(wait: Awaitable[Any], write: Callable[[], Awaitable[object]]) -> tuple[float, Any]:
    async def waited() -> tuple[Any, float]:
        return await wait, time.perf_counter()

    waiting = asyncio.create_task(waited())
    await asyncio.sleep(GAP_SECONDS)
    began = time.perf_counter()
    await write()
    result, ended = await asyncio.wait_for(waiting, LIMIT_SECONDS)
    return (ended - began) * 1000, result


async def delays_ms(shop: Shop, seconds: float) -> tuple[float, float]:
    """The median times from a write until a waiting ``take()`` has its job, and until a watch has its result."""
    jobs, results = [], []
    async with aclosing(shop.state("mine").watch()) as watch:
        await anext(watch)
        for _ in range(round(seconds / GAP_SECONDS / 2)):
            delay, job = await _delay_ms(shop.jobs.take(), lambda: shop.jobs.put(1))
            assert await shop.jobs.ack(job.receipt)
            jobs.append(delay)
            results.append((await _delay_ms(anext(watch), lambda: shop.advance("mine")))[0])
    return median(jobs), median(results)


class Measuring:
    def __init__(self, raft: Raft) -> None:
        self._raft = raft

    async def is_leader(self) -> bool:
        return self._raft.metrics().value.state is ServerState.LEADER

    async def delays_ms(self, watches: int, seconds: float) -> tuple[float, float]:
        shop = Shop(self._raft, timeout=LIMIT_SECONDS)
        async with idle_watches([shop], watches):
            return await delays_ms(shop, seconds)


async def main(node_id: str, members: dict[str, str], folder: str, storage: str) -> None:
    async with open_raft(
        node_id,
        storage=storage,
        network=members[node_id],
        state_machine=Shop,
        data_dir=Path(folder, node_id),
        initial_cluster={name: Node(url) for name, url in members.items()},
    ) as raft:
        await answer_requests(Measuring(raft))


if __name__ == "__main__":
    import uvloop

    uvloop.run(main(**json.loads(sys.argv[1])))
