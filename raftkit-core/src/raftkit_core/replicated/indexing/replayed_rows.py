"""What a command gets for an index until its class has switched to the leader: a scan, exactly as in release 0.1.17.

Every node runs such a command, and runs it again at each start. So nothing here may change, not even a message or the
name of the class, which Python puts into messages.
"""

import sys
from collections.abc import Iterator
from itertools import islice
from typing import Any

from raftkit_core.errors import BadCursor
from raftkit_core.replicated.indexing.definition import Definition, position_of
from raftkit_core.replicated.indexing.drafts import Draft
from raftkit_core.replicated.indexing.ordering import END, NAN, NONE, ordered
from raftkit_core.util.ordered_keys import OrderedKeys


class Rows:
    __slots__ = ("_high", "_index", "_is_descending", "_low", "_prefix", "_state")

    def __init__(
        self, state: Any, index: Definition, prefix: bytes, low: bytes, high: bytes, is_descending: bool
    ) -> None:
        self._state = state
        self._index = index
        self._prefix = prefix
        self._low = low
        self._high = high
        self._is_descending = is_descending

    def of(self, value: Any) -> Any:
        prefix = self._prefix + ordered(value)
        rows = self._within(prefix, prefix + END)
        rows._prefix = prefix
        return rows

    def range(self, *, at_least: Any = ..., above: Any = ..., below: Any = ..., at_most: Any = ...) -> Any:
        rows = self._bounded(at_least, b"", is_low=True)._bounded(above, END, is_low=True)
        return rows._bounded(below, b"", is_low=False)._bounded(at_most, END, is_low=False)

    def descending(self) -> Rows:
        return Rows(self._state, self._index, self._prefix, self._low, self._high, True)

    def page(self, limit: int, after: str | None = None) -> tuple[Rows, str | None]:
        if limit < 1:
            raise BadCursor(f"a page cannot have {limit} records", index=self._index.name, hint="ask for 1 or more")
        rows = self if after is None or after == "" else self._split(self._index.position_in(after))[1]
        last = list(islice(islice(rows._walk(self._entries()), min(limit - 1, sys.maxsize), None), 2))
        if len(last) < 2:
            return rows, None
        position = position_of(last[0])
        return rows._split(position)[0], self._index.cursor_at(position)

    def first(self) -> Any:
        return next(iter(self), None)

    def keys(self) -> Iterator[Any]:
        state = self._state
        scan = Draft.scan(self._index, self._state)
        return (key for key in map(scan.key_of, self._walk(scan.entries)) if key in state.get(self._index.table))

    def __iter__(self) -> Iterator[Any]:
        return (self._state.get(self._index.table)[key] for key in self.keys())

    def __len__(self) -> int:
        return self._entries().count_between(self._low, self._high)

    def __contains__(self, value: Any) -> bool:
        return bool(self.of(value))

    def __repr__(self) -> str:
        return f"<Rows of {self._index.name}>"

    def _within(self, low: bytes, high: bytes) -> Rows:
        low = max(low, self._low)
        high = min(high, self._high)
        return Rows(self._state, self._index, self._prefix, low, high, self._is_descending)

    def _bounded(self, value: Any, ending: bytes, *, is_low: bool) -> Rows:
        if value is ...:
            return self
        encoded = ordered(value)
        if encoded in (NONE, b""):
            raise TypeError(f"{value} is no bound of a range: leave the bound out, or use of(None)")
        if encoded == NAN:
            return self._within(END, END)
        first = self._prefix + encoded[:1]
        end = self._prefix + bytes([encoded[0] + 1])
        count = self._entries().count_between
        if not count(first, end) and count(self._prefix + NAN + END, self._prefix + END):
            raise TypeError(f"the bound {value!r:.60} cannot be compared with the values of {self._index.name}")
        bound = self._prefix + encoded + ending
        return self._within(bound, end) if is_low else self._within(first, bound)

    def _split(self, position: bytes) -> tuple[Rows, Rows]:
        if self._is_descending:
            return self._within(position, END), self._within(b"", position)
        return self._within(b"", position + END), self._within(position + END, END)

    def _entries(self) -> OrderedKeys[bytes]:
        return Draft.scan(self._index, self._state).entries

    def _walk(self, entries: OrderedKeys[bytes]) -> Iterator[bytes]:
        return entries.between(self._low, self._high, reverse=self._is_descending)
