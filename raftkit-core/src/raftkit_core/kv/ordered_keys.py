"""A sorted set of strings, so that listing keys by prefix needs no sort of all keys.

Keys are stored in short sorted lists, found by bisection over their first keys. Python orders strings as their UTF-8
bytes.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator

_SPLIT_COUNT = 2048


class OrderedKeys:
    """A sorted set of strings. With up to a million keys, adding or removing one takes about a microsecond. The key
    passed to ``add`` must not be in the set yet."""

    def __init__(self, ascending: Iterable[str] = ()) -> None:
        keys = list(ascending)
        half = _SPLIT_COUNT // 2
        self._lists = [keys[start : start + half] for start in range(0, len(keys), half)]
        self._firsts = [part[0] for part in self._lists]
        """A lower bound for each list: its first key, or a smaller key that has since been removed from it."""
        self._is_shared = [False] * len(self._lists)
        """For each list, whether :meth:`parts` has handed it out. Such a list is copied before it is changed."""

    def add(self, key: str) -> None:
        if not self._lists:
            self._lists.append([key])
            self._firsts.append(key)
            self._is_shared.append(False)
            return
        at = max(bisect_right(self._firsts, key) - 1, 0)
        part = self._own(at)
        insort(part, key)
        if key < self._firsts[at]:
            self._firsts[at] = key
        if len(part) > _SPLIT_COUNT:
            half = len(part) // 2
            self._lists.insert(at + 1, part[half:])
            self._firsts.insert(at + 1, part[half])
            self._is_shared.insert(at + 1, False)
            del part[half:]

    def remove(self, key: str) -> None:
        """Remove ``key``. Raises: KeyError if the key is absent."""
        at = bisect_right(self._firsts, key) - 1
        if at >= 0:
            part = self._lists[at]
            position = bisect_left(part, key)
            if position < len(part) and part[position] == key:
                del self._own(at)[position]
                if not self._lists[at]:
                    del self._lists[at], self._firsts[at], self._is_shared[at]
                return
        raise KeyError(key)

    def _own(self, at: int) -> list[str]:
        """Return the list at ``at`` for changes; copy it first if it is shared."""
        if self._is_shared[at]:
            self._lists[at] = self._lists[at].copy()
            self._is_shared[at] = False
        return self._lists[at]

    def iterate_from(self, start: str, *, inclusive: bool = True) -> Iterator[str]:
        """Keys from ``start`` on, in order. The set must not change meanwhile."""
        at = max(bisect_right(self._firsts, start) - 1, 0)
        bisect = bisect_left if inclusive else bisect_right
        for index in range(at, len(self._lists)):
            part = self._lists[index]
            yield from part[bisect(part, start) :] if index == at else part

    def parts(self) -> list[list[str]]:
        """Return the current keys as consecutive sorted lists. Later changes to the set do not affect these lists, and
        the caller must not change them."""
        self._is_shared = [True] * len(self._lists)
        return self._lists.copy()
