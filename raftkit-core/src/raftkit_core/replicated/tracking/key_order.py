"""The insertion order of a dict whose table may have lost it.

Python cannot put a key back at its former place, so a rollback re-inserts it at the end. Sorting the table costs its
size. A call that only wants the oldest or newest keys finds them here instead.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator

from raftkit_core.replicated.encoding.values import UserValue


class KeyOrder(list[UserValue]):
    """Committed keys in insertion order. Keys are only appended, and removed ones stay. So a key's last occurrence
    gives its position."""

    __slots__ = ("_first", "_indexed", "_positions", "steps")

    def __init__(self, keys: Iterable[UserValue], *, has_repeats: bool = False) -> None:
        super().__init__(keys)
        self._first = 0
        """No key before this position counts any more."""
        self._indexed = 0 if has_repeats else len(self)
        self._positions: dict[UserValue, int] = {}
        """The last position before ``_indexed`` of each key that may be repeated."""
        self.steps = 0
        """The work of :meth:`walk` since the table was sorted, without what it does only once for a key."""

    def catch_up(self, is_committed: Callable[[UserValue], bool]) -> None:
        """Prepare for :meth:`walk`. This visits each key once in the life of the list."""
        for position in range(self._indexed, len(self)):
            self._positions[self[position]] = position
        self._indexed = len(self)
        while self._first < len(self):
            key = self[self._first]
            if is_committed(key) and self._positions.get(key, self._first) == self._first:
                break
            self._first += 1

    def walk(self, present: Container[UserValue], added: list[UserValue], is_reversed: bool) -> Iterator[UserValue]:
        """Yield the keys that are ``present``. The running call has ``added`` some, and may go on adding."""
        committed = len(self)
        position, step = (committed + len(added) - 1, -1) if is_reversed else (self._first, 1)
        added_at: dict[UserValue, int] = {}
        known = 0
        while self._first <= position < committed + len(added):
            if known != len(added):
                known = len(added)
                added_at = {key: each for each, key in enumerate(added, committed)}
                self.steps += known
            self.steps += 1
            key = self[position] if position < committed else added[position - committed]
            if key in present and added_at.get(key, self._positions.get(key, position)) == position:
                yield key
            position += step
