"""A consistent view of the memory machine, from which a snapshot is written while entries are applied."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain, dropwhile
from operator import itemgetter

from raftkit_core.kv.format import Row
from raftkit_core.kv.rules import Cell

Cells = dict[str, Cell]
"""Value and revision by key."""


class KvView:
    """The keys and their cells (value and revision) as they were when this object was created.

    Nothing is copied; instead the machine calls :meth:`keep` before it changes a cell. Copying a million references
    would block the event loop, both during the copy and in later garbage collections.
    """

    __slots__ = ("__weakref__", "_before", "_cells", "_parts")

    def __init__(self, cells: Cells, parts: list[list[str]]) -> None:
        self._cells = cells
        self._parts = parts
        self._before: Cells = {}
        """The original value and revision of each key that has changed since this view was created."""

    def keep(self, cells: Cells, keys: Iterable[str]) -> None:
        """Save the value and revision of each of ``keys``, which are about to change, so that this view keeps returning
        the old ones."""
        if cells is not self._cells:
            return  # a snapshot has replaced the machine's dict, so the dict that this view reads no longer changes
        before = self._before
        for key in keys:
            if key not in before and (cell := cells.get(key)) is not None:
                before[key] = cell

    def rows(self, start: str = "") -> Iterator[Row]:
        """Yield key, value and revision for each key from ``start`` on, in key order."""
        before, cells = self._before, self._cells
        first = bisect_left(self._parts, start, key=itemgetter(-1))
        for key in dropwhile(start.__gt__, chain.from_iterable(self._parts[first:])):
            yield key, *(before.get(key) or cells[key])
