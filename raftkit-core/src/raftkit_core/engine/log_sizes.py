"""Estimates how many bytes of log follow an index, for the snapshot policy and the limits on kept entries.

A size for each entry would take too much memory, so only checkpoints are kept, about 1 % of the log apart. An estimate
may be too large, but never leaves out bytes that were added.
"""

from bisect import bisect_left, bisect_right

PRECISION = 128
"""A new checkpoint is added when the log has grown by 1/PRECISION of its size since the last one."""


class LogSizes:
    """Estimates sizes of the log from checkpoints. Each checkpoint is a log index and the total bytes appended up to
    it. The first checkpoint is the start of the log."""

    __slots__ = ("_indexes", "_totals", "total")

    def __init__(self, purged: int = -1) -> None:
        self._indexes = [purged]
        self._totals = [0]
        self.total = 0
        """Bytes ever counted; only differences are meaningful."""

    def __len__(self) -> int:
        return len(self._indexes)

    @property
    def held(self) -> int:
        """Bytes in the whole log."""
        return self.total - self._totals[0]

    def append(self, last_index: int, size_bytes: int) -> None:
        """Add ``size_bytes`` for the entries up to ``last_index``."""
        total = self.total = self.total + size_bytes
        if (total - self._totals[-1]) * PRECISION > total - self._totals[0]:
            self._indexes.append(last_index)
            self._totals.append(total)

    def after(self, index: int) -> int:
        """Bytes of the entries after ``index``; may be slightly too large."""
        position = bisect_right(self._indexes, index) - 1
        return self.total - self._totals[max(position, 0)]

    def start_of_last(self, size_bytes: int, until: int) -> int:
        """The index at which the last ``size_bytes`` of the log up to ``until`` begin, approximately. Returns 0 if the
        log up to ``until`` is smaller than that."""
        least = self.total - self.after(until) - size_bytes
        if least <= self._totals[0]:
            return 0
        return min(self._indexes[bisect_left(self._totals, least)], until) + 1

    def truncate(self, since: int) -> None:
        """Remove entries from ``since`` on. Their bytes stay in the estimate until the entries before them are
        purged."""
        keep = max(bisect_left(self._indexes, since), 1)
        del self._indexes[keep:], self._totals[keep:]

    def purge(self, upto: int, *, is_all: bool) -> None:
        """Remove entries up to ``upto``; with ``is_all`` no entry is left."""
        if is_all:
            self._indexes = [upto]
            self._totals = [self.total]
            return
        gone = max(bisect_right(self._indexes, upto) - 1, 0)
        del self._indexes[:gone], self._totals[:gone]
