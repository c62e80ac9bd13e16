"""Runs one page of a migration, which is one command, and chooses the size of the next."""

import inspect
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from typing import Any, NamedTuple

from raftkit_core.replicated.migrations import MIGRATED, MigratablePart, Migration

PAGE_KEYS = 1000
PAGES_AHEAD = 64
"""Finding a position passes all keys before it, so the keys of this many pages are fetched at once."""
SHRINK_FACTOR = 8
QUICK_SHARE = 1 / 5
"""A page is quick if it takes less than this share of a command's time beyond the quickest page. That one shows what
the link and the disk cost, which a smaller page would not save."""

type Bound = Callable[..., Any]
"""The application's method, bound to its object."""


class PageSize:
    """The number of keys in the next page of ``migration``. A command may take ``command_seconds``."""

    def __init__(self, migration: Migration, command_seconds: float = inf, most_keys: int | None = None) -> None:
        self._has_keys = migration.each is not None
        self._quick_seconds = QUICK_SHARE * command_seconds
        self._least_seconds = inf
        self._most_keys = most_keys or PAGE_KEYS
        self.keys = max(self._most_keys // SHRINK_FACTOR, min(self._most_keys, 2))

    def note_success(self, seconds: float = 0.0) -> None:
        self._least_seconds = min(self._least_seconds, seconds)
        if seconds - self._least_seconds < self._quick_seconds:
            self.keys = min(2 * self.keys, self._most_keys)

    def shrink(self) -> bool:
        """A page that fails may only be too slow or too large, so it is tried with fewer keys, down to the one that
        fails. Return False if it cannot be smaller."""
        if self.keys == 1 or not self._has_keys:
            return False
        self.keys = max(self.keys // SHRINK_FACTOR, 1)
        return True


class _KeysAhead(NamedTuple):
    """``keys`` were the next ones of ``table`` when ``migration`` had ``left`` keys to go. The keys to go are always
    the table's last ones, so their number tells the position, even after a page was undone."""

    migration: Migration
    table: object
    left: int
    keys: list[Any]


class Pages:
    """The pages of one state. No other command runs between two of them, and all nodes have the keys in one order."""

    def __init__(self) -> None:
        self._ahead: _KeysAhead | None = None
        self.first_key: str | None = None
        """The first key of the last page, for a message; None if it had no keys."""

    def run(self, migration: Migration, instance: Any, method: Bound, start: int, limit: int) -> int:
        """Migrate up to ``limit`` keys from the position ``start`` on. Return the next position, or ``MIGRATED``."""
        self.first_key = None
        if migration.each is None:
            return start + 1 if _goes_on(migration, method) else MIGRATED
        target = partial(getattr, instance, migration.each)
        if isinstance(target(), dict):
            return self._run_on_dict(migration, target, method, start, limit)
        return self._run_on_part(migration, target(), method, start, limit)

    def _run_on_dict(self, migration: Migration, read: Callable[[], Any], method: Bound, start: int, limit: int) -> int:
        table = read()
        keys = self._next_keys(migration, table, start, limit)
        size = len(table)
        last = next(reversed(table), None)
        for key in keys:
            method(key)
        kept = sum(key in table for key in keys)
        is_over = start + len(keys) >= size
        has_moved = not is_over and next(reversed(table), None) != last
        if has_moved or len(table) != size - len(keys) + kept or read() is not table:
            rule = f"may remove its own key from {migration.each}, but not add, move or remove others"
            raise TypeError(f"{migration.name}() {rule}")
        return MIGRATED if is_over else start + kept

    def _run_on_part(self, migration: Migration, part: MigratablePart, method: Bound, start: int, limit: int) -> int:
        """A position counts through all dicts of the part. A page stays within one."""
        tables = [getattr(part, name) for name in part.__raftkit_tables__]
        position = start
        for table in tables:
            if position < len(table):
                break
            position -= len(table)
        else:
            return MIGRATED
        keys = self._next_keys(migration, table, position, limit)
        before = _outline(tables)
        takes_name = len(inspect.signature(method).parameters) == 2
        convert = partial(_converted, migration, method, takes_name)
        for key in keys:
            if key in table:
                part.__raftkit_convert__(table, key, convert)
        if _outline(tables) != before:
            raise TypeError(f"{migration.name}() must not add to {migration.each}, or remove from it")
        return start + len(keys)

    def _next_keys(self, migration: Migration, table: Any, start: int, limit: int) -> list[Any]:
        if table.entries.has_mutable_keys:  # those are copies that belong to one command
            keys = list(islice(table, start, start + limit))
        else:
            keys = self._keys_ahead(migration, table, start, limit)
        self.first_key = f"{keys[0]!r:.200}" if keys else None
        return keys

    def _keys_ahead(self, migration: Migration, table: Any, start: int, limit: int) -> list[Any]:
        left = len(table) - start
        count = min(limit, left)
        ahead = self._ahead
        is_same = ahead is not None and ahead.migration is migration and ahead.table is table
        if ahead is None or not is_same or not 0 <= ahead.left - left <= len(ahead.keys) - count:
            ahead = _KeysAhead(migration, table, left, list(islice(table, start, start + PAGES_AHEAD * limit)))
        self._ahead = ahead if count < left else None
        first = ahead.left - left
        return ahead.keys[first : first + count]


def _goes_on(migration: Migration, method: Bound) -> bool:
    """Run one step. A count or a collection as its result could mean either, so it is refused."""
    result = method()
    if result is not None and type(result) is not bool:
        raise TypeError(f"{migration.name}() must return True to be called again, or else False or None")
    return bool(result)


def _converted(migration: Migration, method: Bound, takes_name: bool, name: Any, value: Any) -> Any:
    """None is refused, because a forgotten ``return`` would erase every value of a type that allows it."""
    result = method(name, value) if takes_name else method(value)
    if result is None and value is not None:
        raise TypeError(f"{migration.name}() must return the new form of its value, not None")
    return result


def _outline(tables: list[dict[Any, Any]]) -> list[tuple[int, Any]]:
    """The size and the last key of each dict. One of them changes if a key is added, moved or removed."""
    return [(len(table), next(reversed(table), None)) for table in tables]
