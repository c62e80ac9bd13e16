"""The effects that a node has applied last, still encoded. The feed of changes reads them."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from operator import itemgetter

EFFECT_OVERHEAD_BYTES, BATCH_OVERHEAD_BYTES = 90, 200
"""The memory that Python needs besides the effects' bytes."""


class RecentEffects:
    """A ring buffer that has every applied effect behind the index ``floor``."""

    def __init__(self) -> None:
        self.limit_bytes = 0
        self.reset(0)

    def reset(self, floor: int) -> None:
        self.floor = floor
        self._size_bytes = 0
        self._batches: deque[tuple[int, int, tuple[int, ...], tuple[bytes, ...]]] = deque()
        """The last index, the size, the indexes and the effects of each batch. The collector ignores such tuples."""

    def add(self, indexes: list[int], effects: list[bytes]) -> None:
        size_bytes = sum(map(len, effects), BATCH_OVERHEAD_BYTES + EFFECT_OVERHEAD_BYTES * len(effects))
        self._batches.append((indexes[-1], size_bytes, tuple(indexes), tuple(effects)))
        self._size_bytes += size_bytes
        while self._size_bytes > self.limit_bytes:
            self.floor, size_bytes, _, _ = self._batches.popleft()
            self._size_bytes -= size_bytes

    def after(self, index: int) -> Iterator[tuple[int, bytes]]:
        for position in range(bisect_right(self._batches, index, key=itemgetter(0)), len(self._batches)):
            _, _, indexes, effects = self._batches[position]
            start = bisect_right(indexes, index)
            yield from zip(indexes[start:], effects[start:], strict=True)
