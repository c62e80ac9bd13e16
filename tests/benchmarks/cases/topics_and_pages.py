"""Topics and the pages of an expiring dict at two sizes, on a node in memory.

All figures are CPU time. This case needs no server: ``python -m benchmarks.cases.topics_and_pages``.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from math import inf

from raftkit_core import Config, Replicated, command, open_raft
from raftkit_core.config import LogsSinceLast
from raftkit_core.recipes import Counters, Topics

from ..measure import FULL, Pace, Row, figure

FEW = 1000
MANY = 100_000
CALLS = 100
NUMBERS = count()


class App(Replicated):
    events: Topics[str]
    hits: Counters

    @command
    def fill(self, first: int, items: int, topics: int) -> None:
        """The history is full afterwards, so that each further message displaces one."""
        self.events.max_messages = items
        self.events.max_idle_topics = items
        for number in range(first, first + FEW):
            self.events.publish(str(number % topics), "text").result()
            self.hits.set(f"key/{number:06}", 0, inf).result()


async def deliver(app: App) -> None:
    subscription = app.events.subscribe("0", await app.events.cursor("0"))

    async def read() -> None:
        for _ in range(CALLS):
            await anext(subscription)

    reading = asyncio.create_task(read())
    for _ in range(CALLS):
        await app.events.publish("0", "text")
    await reading
    await subscription.aclose()


async def publish_and_read(app: App) -> None:
    for _ in range(CALLS):
        await app.events.since("0", await app.events.publish("0", "text"))


async def publish_to_new_topics(app: App) -> None:
    for _ in range(CALLS):
        await app.events.publish(f"new/{next(NUMBERS)}", "text")


async def set_and_clear(app: App) -> None:
    for _ in range(CALLS):
        await app.hits.set(key := f"key/000500/{next(NUMBERS)}", 0, inf)
        await app.hits.clear(key)


async def increment(app: App) -> None:
    for number in range(CALLS):
        await app.hits.increment(f"key/{number:06}", ttl=inf)


async def page(app: App) -> None:
    for _ in range(CALLS):
        assert len(await app.hits.items(100, prefix="key/", after="key/000500")) == 100


OF_TOPICS = {"publish and deliver": deliver, "publish and since": publish_and_read}
OPERATIONS = OF_TOPICS | {
    "set and clear": set_and_clear,
    "increment": increment,
    "a page of 100 keys": page,
}


@asynccontextmanager
async def filled(items: int, topics: int, subscribers: int) -> AsyncIterator[App]:
    config = Config(snapshot_policy=LogsSinceLast(10**9), election_timeout_min_ms=5000, election_timeout_max_ms=10_000)
    network = f"memory:topics{next(NUMBERS)}"
    async with open_raft("n1", storage="memory:", network=network, state_machine=App, config=config) as raft:
        await raft.initialize(["n1"])
        app = App(raft, timeout=60)
        for first in range(0, max(items, topics), FEW):
            await app.fill(first, items, topics)
        names = [str(number + 1) for number in range(subscribers)]
        waiting = [asyncio.ensure_future(anext(app.events.subscribe(it, await app.events.cursor(it)))) for it in names]
        await asyncio.sleep(1)
        try:
            yield app
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.wait(waiting)


async def microseconds(operation: Callable[[App], Awaitable[None]], app: App) -> float:
    began = time.process_time()
    await operation(app)
    return (time.process_time() - began) / CALLS * 1e6


async def topics_and_pages(pace: Pace) -> list[Row]:
    many = min(max(pace.keys, FEW), MANY)
    sizes = {
        f"{many:,} items": ((FEW, 1, 1), (many, 1, 1), OPERATIONS),
        f"{FEW:,} topics with a waiting subscriber each": ((FEW, 1, 1), (FEW, FEW, FEW), OF_TOPICS),
        f"{many:,} idle topics": ((FEW, 2 * FEW, 1), (many, 2 * many, 1), {"forget a topic": publish_to_new_topics}),
    }
    rows = []
    for name, (*both, operations) in sizes.items():
        async with AsyncExitStack() as stack:
            small, large = [await stack.enter_async_context(filled(*each)) for each in both]
            gc.collect()
            for what, operation in operations.items():
                turns = [[await microseconds(operation, it) for it in (small, large)] for _ in range(3 * pace.runs)]
                few, more = zip(*turns, strict=True)
                rows += [
                    figure(f"{what}, beside {FEW:,} items", "µs", *few),
                    figure(f"{what}, beside {name}", "µs", *more),
                    figure(f"{what}: the ratio", "times", statistics.median(more) / statistics.median(few)),
                ]
    return rows


if __name__ == "__main__":
    asyncio.run(topics_and_pages(FULL))
