"""Tracks which log writes are durable, because the engine runs ahead of the disk.

Every write has a number, its ``io_id``. Whether an entry is flushed depends on the io_id of its write, not on its
index: an index may be truncated and written again, and the old write must not count for the new entry.

``flushed_log_id`` therefore never covers an entry of the current log that a crash could lose.
"""

from collections import deque
from typing import TypeAlias

from raftkit_core.types.log_id import LogId, index_of

_Write: TypeAlias = tuple[int, float, int, LogId | None, int]
"""A write in progress: io_id, submit time, first index, last log id it makes durable (None if it has no entries), and
size in bytes."""


class IoState:
    """Tracks the log writes that are not yet durable. ``flushed_log_id`` is the last durable entry that has not been
    truncated since."""

    __slots__ = (
        "_pending",
        "finished_at",
        "flushed_io",
        "flushed_log_id",
        "last_io",
        "unflushed_bytes",
        "write_seconds",
    )

    def __init__(self, flushed_log_id: LogId | None = None) -> None:
        self.last_io = 0
        self.flushed_io = 0
        self.flushed_log_id = flushed_log_id
        self.unflushed_bytes = 0
        self.finished_at = 0.0
        """When the storage last finished a write."""
        self.write_seconds = 0.0
        """How long that write took."""
        self._pending: deque[_Write] = deque()

    def submit(self, now: float) -> int:
        """Register a log write that has no entries, such as a vote. Return the number (io_id) of the write."""
        self.last_io += 1
        self._pending.append((self.last_io, now, -1, None, 0))
        return self.last_io

    def submit_entries(self, first_index: int, last: LogId, size_bytes: int, now: float) -> int:
        """Register a write of entries ``first_index..last``."""
        self.last_io = io_id = self.last_io + 1
        self._pending.append((io_id, now, first_index, last, size_bytes))
        self.unflushed_bytes += size_bytes
        return io_id

    def submit_purge(self, upto: LogId, now: float) -> int:
        """Register a purge. Once it is flushed, everything up to ``upto`` counts as durable, because a snapshot holds
        it."""
        self.last_io += 1
        self._pending.append((self.last_io, now, 0, upto, 0))
        return self.last_io

    def submit_truncate(self, since: int, last_before: LogId | None, now: float) -> int:
        """Register a truncation. The flushed position falls at once, and writes in progress no longer count for removed
        entries."""
        pending = self._pending
        for position, (io_id, submitted_at, first_index, log_id, size_bytes) in enumerate(pending):
            if log_id is not None and log_id.index >= since:
                left = last_before if first_index < since else None
                pending[position] = (io_id, submitted_at, first_index, left, size_bytes)
        if index_of(self.flushed_log_id) >= since:
            self.flushed_log_id = last_before
        return self.submit(now)

    def io_of(self, index: int) -> int:
        """The number (io_id) of the write that makes the entry at ``index`` durable; 0 if the entry is durable
        already."""
        flushed = self.flushed_log_id
        if flushed is not None and index <= flushed.index:
            return 0
        for write in self._pending:
            log_id = write[3]
            if log_id is not None and log_id.index >= index:
                return write[0]
        return self.last_io

    def flush(self, io_id: int, now: float) -> None:
        """Record that all writes up to ``io_id`` are durable. Calls may come out of order; the greatest io_id counts.
        The same io_id may be reported again to show that the storage has finished part of a large write."""
        if (since := self.idle_since()) is not None and now > since:
            self.write_seconds = now - since
        self.finished_at = now
        if io_id <= self.flushed_io:
            return
        assert io_id <= self.last_io, f"flushed {io_id}, but only {self.last_io} was submitted"
        self.flushed_io = io_id
        pending = self._pending
        flushed = self.flushed_log_id
        while pending and pending[0][0] <= io_id:
            _, _, _, log_id, size_bytes = pending.popleft()
            self.unflushed_bytes -= size_bytes
            if log_id is not None and (flushed is None or log_id.index > flushed.index):
                flushed = log_id
        self.flushed_log_id = flushed

    def discount(self, seconds: float, now: float) -> None:
        """Take ``seconds`` off the time for which pending writes have made no progress."""
        if (since := self.idle_since()) is not None:
            self.finished_at = min(now, since + seconds)

    def idle_since(self) -> float | None:
        """The time since which pending writes have made no progress; None if no write is pending. Used to detect a
        stalled storage."""
        return max(self._pending[0][1], self.finished_at) if self._pending else None
