"""A replicated class with recipes."""

import time
from dataclasses import dataclass
from itertools import product

from worlds import LARGE, WORLDS, abandon, cancel_after, cycle, failing

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import Counters, ExpiringDict, WorkQueue

NEEDS_A_THREAD = LARGE * 6


@dataclass
class Note:
    content: bytes


class Office(Replicated, name="office/1", run_on="leader"):
    notes: dict[int, dict[int, Note]]
    visits: Counters
    cache: ExpiringDict[str, bytes]
    jobs: WorkQueue[bytes]

    @command
    def note(self, desk: int, content: bytes) -> None:
        self.notes[desk] = {}
        self.notes[desk][0] = Note(content)
        self.after(seconds=0.05, key=desk).clear(desk)

    @command
    def clear(self, desk: int) -> None:
        self.notes.pop(desk, None)

    @command
    def spoil(self, desk: int, content: bytes, has_bug: bool) -> None:
        self.notes[desk] = {0: Note(content)}
        raise AttributeError(desk) if has_bug else ValueError(desk)

    @query
    def look(self, desk: int, content: bytes, has_bug: bool) -> None:
        raise AttributeError(desk) if has_bug else KeyError(desk)

    @query
    def is_taken(self, desk: int) -> bool:
        return desk in self.notes

    @query
    def ponder(self, content: bytes, seconds: float) -> bytes:
        until = time.monotonic() + seconds
        while time.monotonic() < until and -1 not in self.notes:
            time.sleep(0.002)  # a slow query, which can be interrupted at each read of the state
        return content


@cycle(machine=Office)
async def class_data(world, number):
    office = Office(world.connection)
    await office.note(number, LARGE)
    await office.visits.increment(f"page/{number}", ttl=0.05)
    await office.cache.set(f"page/{number}", LARGE, 0.05)


@cycle(machine=Office)
async def jobs(world, number):
    queue = Office(world.connection).jobs
    job = await queue.put(LARGE, priority=number, max_attempts=1)
    await queue.nack((await queue.take()).receipt, reason=f"reason {number}")
    await queue.discard(job)
    await queue.cancel(await queue.put(b"", delay=100))
    await failing(queue.take(timeout=0.01))
    await cancel_after(number % 30, queue.take())


@cycle(machine=Office)
async def class_failures(world, number):
    office = Office(world.connection)
    for method, content, has_bug in product([office.spoil, office.look], [LARGE, NEEDS_A_THREAD], [False, True]):
        try:
            await method(number, content, has_bug)
        except Exception:
            continue
        raise AssertionError("it has not failed")


@cycle(*WORLDS, machine=Office)
async def class_waits(world, number):
    office = Office(world.connection)
    await failing(office.is_taken(number).until(timeout=0.03))
    await anext(office.is_taken(number).watch())
    await abandon(world.connection.changes(Office), 0.03)
    await abandon(world.connection.export(Office), 5)


@cycle("http", machine=Office)
async def long_queries(world, number):
    await Office(world.connection).ponder(LARGE, 0.03)
    await failing(Office(world.connection, timeout=0.08).ponder(LARGE, 5))
