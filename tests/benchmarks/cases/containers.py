"""A deque, a work queue and an expiring dict with a thousand and with a million items, on one state machine.

All figures are CPU time. This case needs no server, so it also runs alone: ``python -m benchmarks.cases.containers``.
"""

import asyncio
import gc
import statistics
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raftkit_core import Replicated, command
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing.conformance.machine_case import meta_at

from ..measure import FULL, Pace, Row, figure

FEW = 1000
CALLS = 200
HOUR = 3600


@dataclass
class Entry:
    amount: int
    text: str


class Undone(Exception):
    pass


class Ledger(Replicated, run_on="all"):
    entries: deque[Entry]

    @command
    def fill(self, first: int, count: int) -> None:
        self.entries.extend(Entry(number, "text") for number in range(first, first + count))

    @command
    def turn(self, entry: Entry) -> None:
        self.entries.append(entry)
        self.entries.popleft()

    @command
    def remove_and_fail(self) -> None:
        raise Undone(self.entries.popleft())


class LargeQueue(WorkQueue[Entry], run_on="all"):
    max_jobs: int = 2_000_000

    @command
    def fill(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.put(Entry(number, "text"), priority=number % 3).result()

    @command
    def remove_and_fail(self) -> None:
        delivery = self.try_take().result()
        raise Undone(delivery and self.ack(delivery.receipt).result())


class LargeCache(ExpiringDict[int, Entry], run_on="all"):
    max_keys: int = 2_000_000

    @command
    def fill(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.set(number, Entry(number, "text"), HOUR + number % HOUR).result()

    @command
    def remove_and_fail(self) -> None:
        raise Undone(self.pop(1).result())


def use_ledger(ledger: Ledger, number: int, size: int) -> None:
    ledger.turn(Entry(number, "text")).result()


def use_queue(queue: LargeQueue, number: int, size: int) -> None:
    queue.put(Entry(number, "text"), priority=number % 3).result()
    delivery = queue.try_take().result()
    assert delivery is not None
    queue.ack(delivery.receipt).result()


def use_cache(cache: LargeCache, number: int, size: int) -> None:
    key = number * 7919 % size
    assert cache.get(key).result() is not None
    cache.pop(key).result()
    cache.set(key, Entry(number, "text"), HOUR + number % HOUR).result()


SUBJECTS: list[tuple[str, str, Any, Callable[[Any, int, int], None]]] = [
    ("deque", "append and popleft", Ledger, use_ledger),
    ("work queue", "put, take and ack", LargeQueue, use_queue),
    ("expiring dict", "get, pop and set", LargeCache, use_cache),
]


class Filled:
    """A state machine with ``size`` items. It is also the connection of ``app``."""

    def __init__(self, kind: Any, use: Callable[[Any, int, int], None], size: int) -> None:
        self.machine = machine_type(kind)()
        self.app, self._use, self._size, self._calls = kind(self), use, size, 0
        for first in range(0, size, FEW):
            self.app.fill(first, FEW).result()

    def write(self, command: Any) -> Any:
        self.machine.log_index += 1
        return self.machine.apply(self.machine.codec.encode_checked(command)[1])

    def read(self, query: Any, policy: Any) -> Any:
        return self.machine.query(query)

    def use(self, times: int) -> float:
        """Return the microseconds for each of ``times`` uses."""
        began = time.process_time()
        for self._calls in range(self._calls + 1, self._calls + 1 + times):  # noqa: B020
            self._use(self.app, self._calls, self._size)
        return (time.process_time() - began) / times * 1e6


async def longest_step(what: str, work: Awaitable[Any]) -> list[Row]:
    """Run ``work``, and return the longest time for which it holds the event loop, with and without the time of
    Python's garbage collector."""
    collecting = 0.0

    def on_collection(phase: str, info: Any) -> None:
        nonlocal collecting
        collecting += time.process_time() * (1 if phase == "stop" else -1)

    gc.collect()
    gc.callbacks.append(on_collection)
    task, steps = asyncio.ensure_future(work), []
    while not task.done():
        began, collecting = time.process_time(), 0.0
        await asyncio.sleep(0)
        steps.append((1000 * (time.process_time() - began), 1000 * collecting))
    gc.callbacks.remove(on_collection)
    task.result()
    return [
        figure(f"{what}: longest step", "ms", max(whole for whole, _ in steps)),
        figure(f"{what}: longest step without garbage collection", "ms", max(whole - part for whole, part in steps)),
    ]


async def snapshot_steps(what: str, filled: Filled) -> list[Row]:
    chunks: list[bytes] = []

    async def write() -> None:
        snapshot = filled.machine.snapshot()
        await asyncio.sleep(0)
        filled.use(1)  # the first change makes the snapshot copy what it has not read yet
        await asyncio.sleep(0)
        chunks.extend([chunk async for chunk in snapshot])

    async def stored() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    with suppress(Undone):
        filled.app.remove_and_fail().result()  # the worst case: the snapshot must put a dict back in order
    rows = await longest_step(f"{what}, writing a snapshot during changes", write())
    filled.machine.reset()
    return rows + await longest_step(f"{what}, restoring a snapshot", filled.machine.restore(meta_at(1), stored()))


async def containers(pace: Pace) -> list[Row]:
    rows = []
    for name, operation, kind, use in SUBJECTS:
        small, large = Filled(kind, use, FEW), Filled(kind, use, pace.keys)
        few, many = zip(*((small.use(CALLS), large.use(CALLS)) for _ in range(3 * pace.runs)), strict=True)
        rows += [
            figure(f"{name} with {FEW:,} items: {operation}", "µs", *few),
            figure(f"{name} with {pace.keys:,} items: {operation}", "µs", *many),
            figure(f"{name}: the ratio of the two", "times", statistics.mean(many) / statistics.mean(few)),
            *await snapshot_steps(f"{name} with {pace.keys:,} items", large),
        ]
    return rows


if __name__ == "__main__":
    asyncio.run(containers(FULL))
