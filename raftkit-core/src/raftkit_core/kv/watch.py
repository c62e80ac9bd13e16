"""Watches on keys of ``kv/1``, served from a ring buffer of recent changes.

The node adds each applied batch to the buffer, so that watches work with the memory, SQLite and Redis machines alike.
Events are created only for readers. A reader only stores its position; one that is too slow gets an error.
The buffer has only applied entries, so every node gives the same events in the same order.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from raftkit_core.errors import Compacted, RaftError, Stopped
from raftkit_core.kv.changes import KvPart
from raftkit_core.types.entry import Entries, indexes_of
from raftkit_core.types.kv import Delete, KvCommand, KvEvent, Transaction, WriteResult

RING_ENTRIES = 16_384
RING_BYTES = 16 * 1024 * 1024
"""Maximum payload bytes in the ring buffer. The newest batch is kept whatever its size, so that an up-to-date reader
never misses a change."""
DECODED_BATCHES = 16
"""Number of batches whose decoded commands are cached for other readers."""
SCAN_ENTRIES = 1024
"""A watcher lets other asyncio tasks run each time it has scanned this many log entries."""


class ChangeRing:
    """Recent changes of a ``kv/1`` machine. A watch can start at any revision from ``oldest`` on."""

    def __init__(self, *, max_entries: int = RING_ENTRIES, max_bytes: int = RING_BYTES) -> None:
        self._max_entries = max_entries
        self._max_bytes = max_bytes
        self._parts: deque[KvPart] = deque()
        self._entries = 0
        self._bytes = 0
        self._waiters: list[asyncio.Future[None]] = []
        self.commands_of = lru_cache(DECODED_BATCHES)(KvPart.commands)
        self.is_closed = False
        self.oldest = 1
        self.position = 0
        """Log index of the last applied entry."""

    def feed(self, log: Entries, commands: Entries | None, results: Sequence[Any]) -> None:
        """Add an applied batch. ``log`` is all its entries, ``commands`` is the entries that the state machine applied
        (None if there are none), and ``results`` is their results."""
        self.position = position = log.last.index
        if commands is not None:
            changes = len(commands.payloads)
            if type(results) is list:
                for result in results:
                    if type(result) is tuple:
                        changes += len(result) - 1
            self._parts.append(KvPart(position, commands, results, log.size_bytes, changes))
            self._entries += changes
            self._bytes += log.size_bytes
            if self._entries > self._max_entries or self._bytes > self._max_bytes:
                self._drop_oldest()
        if self._waiters:
            self.wake()

    def _drop_oldest(self) -> None:
        """Remove old batches until the limits are met; the newest one stays."""
        parts = self._parts
        while (self._entries > self._max_entries or self._bytes > self._max_bytes) and len(parts) > 1:
            dropped = parts.popleft()
            self._entries -= dropped.changes
            self._bytes -= dropped.size_bytes
            self.oldest = dropped.last + 1

    def continue_after(self, index: int) -> None:
        """Discard all buffered changes and continue after ``index``. Called when the machine's state was replaced."""
        self._parts.clear()
        self._entries = self._bytes = 0
        self.position = index
        self.oldest = index + 1
        self.wake()

    def close(self) -> None:
        """End all watches: no more changes will come."""
        self.is_closed = True
        self.wake()

    def parts_from(self, index: int) -> Iterator[KvPart]:
        """Yield the batches that have entries at or after ``index``. No batch may be added during the iteration."""
        parts = self._parts
        for at in range(bisect_left(parts, index, key=lambda part: part.last), len(parts)):
            yield parts[at]

    async def changed(self) -> None:
        """Wait for the next batch; returns at once when the buffer is closed."""
        if self.is_closed:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)

    def wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)


class KvWatch:
    """Changes of the keys with a prefix, in log order and without gaps: ``async for event in watch``.

    The iteration ends with an exception. ``Stopped`` or ``Fatal`` means that the node has stopped. ``Compacted`` means
    that this node no longer keeps the next change, and its ``oldest`` is the lowest revision a watch can start from. In
    that case list the keys again, or continue at another node. ``QuorumNotEnough`` means that the node has lost contact
    with its cluster; iterate again to continue. A watch needs no closing.
    """

    def __init__(
        self,
        ring: ChangeRing,
        prefix: str = "",
        from_revision: int | None = None,
        check_running: Callable[[], None] = lambda: None,
        check_contact: Callable[[], None] = lambda: None,
    ) -> None:
        self._ring = ring
        self._check_running = check_running
        self._check_contact = check_contact
        self._prefix = prefix
        self._next = ring.position + 1 if from_revision is None else from_revision
        self._ready: deque[KvEvent] = deque()
        self._is_closed = False
        self._check()

    @property
    def position(self) -> int:
        """The revision up to which all changes have been returned. To resume, start a new watch at ``position + 1``."""
        return self._ready[0].revision - 1 if self._ready else self._next - 1

    def __aiter__(self) -> KvWatch:
        return self

    async def __anext__(self) -> KvEvent:
        if self._is_closed:
            raise StopAsyncIteration
        if not self._ready:
            self._ready.extendleft(reversed(await self.take(64)))
        return self._ready.popleft()

    async def aclose(self) -> None:
        """End the iteration. This method exists so that local and remote watches have the same interface."""
        self._is_closed = True

    async def take(self, limit: int = 256, *, timeout: float | None = None) -> list[KvEvent]:
        """Return 1 to ``limit`` events; none if there is no change within ``timeout`` seconds.

        Raises: the same errors as iteration.
        """
        if self._ready:
            return [self._ready.popleft() for _ in range(min(limit, len(self._ready)))]
        try:
            async with asyncio.timeout(timeout):
                while True:
                    self._check()
                    found, is_at_end = self._scan(limit)
                    if found:
                        self._ready.extend(found[limit:])  # a transaction may exceed the limit; keep its other events
                        return found[:limit]
                    if is_at_end:
                        self._check_contact()
                    await (self._ring.changed() if is_at_end else asyncio.sleep(0))
        except TimeoutError:
            return []

    def _check(self) -> None:
        """Raises: Compacted if the next change is no longer buffered; Stopped or Fatal if the node has stopped."""
        self._check_running()
        if self._ring.is_closed:
            raise Stopped("the node has stopped")
        oldest = self._ring.oldest
        if self._next < oldest:
            raise Compacted(
                f"changes from revision {self._next} on are no longer kept here; the oldest kept is {oldest}",
                oldest=oldest,
            )

    def _scan(self, limit: int) -> tuple[list[KvEvent], bool]:
        """Return the next events, and whether the end of the buffer was reached."""
        found: list[KvEvent] = []
        scanned = 0
        for part in self._ring.parts_from(self._next):
            commands: Sequence[Any] = self._ring.commands_of(part)
            indexes = indexes_of(part.entries)
            for at in range(bisect_left(indexes, self._next), len(indexes)):
                command, index = commands[at], indexes[at]
                self._next = index + 1
                scanned += 1
                if type(command) is Transaction:
                    scanned += len(command.commands)
                    found += _events_of(command, index, part.results[at], self._prefix)
                elif command.key.startswith(self._prefix):
                    event = event_of(command, index, part.results[at])
                    if event is not None:
                        found.append(event)
                if len(found) >= limit or scanned >= SCAN_ENTRIES:
                    return found, False
        self._next = max(self._next, self._ring.position + 1)
        return found, True


def event_of(command: KvCommand, index: int, result: Any) -> KvEvent | None:
    """Return the event for ``command``, applied at ``index``; None if the command changed nothing."""
    if isinstance(result, RaftError) or not isinstance(result, WriteResult) or not result.changed:
        return None
    value = None if isinstance(command, Delete) else command.value
    return KvEvent(key=command.key, value=value, revision=index, previous_revision=result.previous_revision)


def _events_of(transaction: Transaction, index: int, results: Any, prefix: str) -> list[KvEvent]:
    """Return the events of a transaction for the keys with ``prefix``. ``more`` is set on all events but the last."""
    if isinstance(results, RaftError):
        return []
    events = [
        event
        for command, result in zip(transaction.commands, results, strict=True)
        if command.key.startswith(prefix) and (event := event_of(command, index, result)) is not None
    ]
    return [replace(event, more=True) for event in events[:-1]] + events[-1:]


__all__ = ["KvWatch"]
