"""The effects that a node has applied last, still encoded. The change feed reads them."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from operator import itemgetter

from msgspec.msgpack import decode, encode

from raftkit_core.replicated.leader.effects import decode_effect

BATCH_OVERHEAD_BYTES = 180
"""The memory that Python needs for a batch besides its bytes."""


class RecentEffects:
    """A ring buffer that has every applied effect behind the index ``floor`` that the change feed shows."""

    def __init__(self) -> None:
        self.limit_bytes = 0
        self.reset(0)

    def reset(self, floor: int) -> None:
        self.floor = floor
        self._size_bytes = 0
        self._batches: deque[tuple[int, bytes, bytes]] = deque()
        """Of each batch: the last index, an encoded table of indexes and lengths, and the joined effects. Keeping an
        object for each effect would slow down the writes."""

    @property
    def last(self) -> int:
        """A reader that has reached this index has had every change."""
        return self._batches[-1][0] if self._batches else self.floor

    @property
    def last_date(self) -> float:
        """When the data was last changed; 0 if that is not known, as right after a snapshot is loaded."""
        return max((decode_effect(effect).date for _, effect in self.after(self.last - 1)), default=0)

    def add(self, indexes: list[int], effects: list[bytes]) -> None:
        table = encode((indexes, [*map(len, effects)]))
        joined = b"".join(effects)
        self._batches.append((indexes[-1], table, joined))
        self._size_bytes += BATCH_OVERHEAD_BYTES + len(table) + len(joined)
        while self._size_bytes > self.limit_bytes:
            self.floor, table, joined = self._batches.popleft()
            self._size_bytes -= BATCH_OVERHEAD_BYTES + len(table) + len(joined)

    def after(self, seen: int) -> Iterator[tuple[int, bytes]]:
        for position in range(bisect_right(self._batches, seen, key=itemgetter(0)), len(self._batches)):
            _, table, joined = self._batches[position]
            start = 0
            for index, length in zip(*decode(table), strict=True):
                if index > seen:
                    yield index, joined[start : start + length]
                start += length
