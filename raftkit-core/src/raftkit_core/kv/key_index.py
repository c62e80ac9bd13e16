"""Finds the changes of a few keys among many, so that a watch that is behind need not read all of them."""

from bisect import bisect_left, insort
from collections.abc import Sequence

INSERTED_CHANGES = 64
"""Up to this many changes are inserted one by one. Sorting would compare all keys again for each small write."""


class KeyIndex:
    """The revisions that have changed each key, in a part of the log that ends at the revision ``last``."""

    def __init__(self, last: int) -> None:
        self.last = last
        self._first = last + 1
        self._changes: list[tuple[str, int]] = []

    def extend(self, changes: Sequence[tuple[str, int]], last: int, oldest: int = 0) -> None:
        """Add the key and revision of all ``changes`` up to ``last``, and forget those before ``oldest``."""
        if oldest > self._first:
            self._changes = [each for each in self._changes if each[1] >= oldest]
            self._first = oldest
        if len(changes) <= INSERTED_CHANGES:
            for change in changes:
                insort(self._changes, change)
        else:
            self._changes += changes
            self._changes.sort()
        self.last = last

    def revisions(self, low: str, high: str, first: int) -> list[int]:
        """Return, in order, the revisions from ``first`` on that have changed a key with ``low <= key < high``."""
        changes = self._changes[bisect_left(self._changes, (low,)) : bisect_left(self._changes, (high,))]
        return sorted({revision for _, revision in changes if revision >= first})
