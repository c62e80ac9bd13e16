"""Remembers how many keys large ranges of ``sqlite-kv`` have, so that paging through one does not count it again.

Every page reports the number of keys in its range, and SQLite counts by visiting each key. A later page asks for a part
of an earlier range. Its count is the earlier one, plus the keys created since, minus those deleted or left out.
"""

import threading
from collections import deque
from typing import NamedTuple

from raftkit_core.kv.apply import Update
from raftkit_core.kv.table import Span

COUNTS_KEPT = 64
MIN_COUNT = 1000
"""Smaller ranges are counted each time."""
CHANGES_BYTES = 4 * 1024 * 1024
"""Approximate memory for the keys that were created or deleted recently."""
_BYTES_PER_KEY = 120


class Count(NamedTuple):
    """``span`` had ``rows`` rows at the log index ``revision``."""

    span: Span
    rows: int
    revision: int


class RangeCounts:
    """The recent counts of one state. The writer's thread and the event loop share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: deque[Count] = deque(maxlen=COUNTS_KEPT)
        self._changes: deque[tuple[int, bytes, int]] = deque()
        """Log index, key, and 1 for its creation or -1 for its deletion."""
        self._size_bytes = 0
        self._complete_from = 0
        """Counts before this log index are useless, because later changes are unknown."""

    def note(self, update: Update, index: int) -> None:
        """Note the batch that ends at ``index``. Call this before a reader can see it."""
        changes = [
            (index, key.encode(), 1 if before is None else -1)
            for key, (before, after) in update.records.items()
            if (before is None) != (after is None)
        ]
        with self._lock:
            self._changes += changes
            self._size_bytes += sum([_BYTES_PER_KEY + len(key) for _, key, _ in changes])
            while self._size_bytes > CHANGES_BYTES:
                self._complete_from, key, _ = self._changes.popleft()
                self._size_bytes -= _BYTES_PER_KEY + len(key)

    def remember(self, count: Count) -> None:
        if count.rows >= MIN_COUNT:
            self._counts.append(count)

    def take_around(self, span: Span, index: int) -> Count | None:
        """Remove the smallest known range that contains ``span`` and shares a bound with it, and return its count at
        the log index ``index``; None if there is none."""
        start, end = span
        with self._lock:
            usable = [
                each
                for each in self._counts
                if self._complete_from <= each.revision <= index
                if each.span[0] <= start and end <= each.span[1] and (start == each.span[0] or end == each.span[1])
            ]
            if not usable:
                return None
            known = min(usable, key=lambda each: each.rows)
            self._counts.remove(known)
            (start, end), rows = known.span, known.rows
            for changed_at, key, difference in reversed(self._changes):
                if changed_at <= known.revision:
                    break
                if changed_at <= index and start <= key < end:
                    rows += difference
        return Count(known.span, rows, index)
