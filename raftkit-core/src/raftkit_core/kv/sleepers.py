"""The watches that wait for a change, indexed by their keys, so that a change wakes only those that it concerns."""

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from itertools import takewhile


class Cursor:
    """The place of a watch of the keys with ``low <= key < high``."""

    def __init__(self, low: str, high: str, next_revision: int) -> None:
        self.low, self.high = low, high
        self.next = next_revision
        """The first revision that was not read. It lags behind while the watch sleeps."""
        shared = len(list(takewhile(bool, map(str.__eq__, low, high, strict=False))))
        if len(high) == shared + 1 <= len(low) and ord(high[shared]) == ord(low[shared]) + 1:
            shared += 1  # the keys with the prefix "ab" end at "ac"
        self.prefix = low[:shared]
        """All keys in the range begin with this."""
        self.is_asleep = False


class Sleepers:
    """Cursors and their futures, by the length and the text of their prefix."""

    def __init__(self) -> None:
        self.by_length: dict[int, dict[str, dict[asyncio.Future[None], Cursor]]] = {}

    def add(self, waiter: asyncio.Future[None], cursor: Cursor) -> None:
        cursor.is_asleep = True
        self.by_length.setdefault(len(cursor.prefix), {}).setdefault(cursor.prefix, {})[waiter] = cursor

    def remove(self, waiter: asyncio.Future[None], cursor: Cursor, position: int) -> bool:
        """Return whether the cursor still slept. Then no key of it has changed up to ``position``, where it moves."""
        prefix = cursor.prefix
        groups = self.by_length.get(len(prefix), {})
        if groups.get(prefix, {}).pop(waiter, None) is None:
            return False
        cursor.is_asleep = False
        cursor.next = max(cursor.next, position + 1)
        if not groups[prefix]:
            del groups[prefix]
        if not groups:
            del self.by_length[len(prefix)]
        return True

    def concerned(self, keys: list[str] | None) -> Iterator[tuple[asyncio.Future[None], Cursor]]:
        """Yield those that watch one of the sorted ``keys``; all for None."""
        for length, groups in self.by_length.items():
            prefixes = (
                groups if keys is None or len(groups) <= len(keys) else dict.fromkeys(key[:length] for key in keys)
            )
            for prefix in prefixes:
                for waiter, cursor in groups.get(prefix, {}).items():
                    if keys is None or bisect_left(keys, cursor.low) < bisect_left(keys, cursor.high):
                        yield waiter, cursor
