"""An index as one command sees it, with the changes that it has made so far."""

from __future__ import annotations

from contextlib import suppress
from contextvars import Context
from itertools import islice
from threading import Lock
from typing import Any

from raftkit_core.replicated.indexing.definition import Definition, key_json, row_of
from raftkit_core.replicated.tracking.containers import ABSENT
from raftkit_core.replicated.tracking.interrupter import Interrupter
from raftkit_core.util.ordered_keys import OrderedKeys
from raftkit_core.util.shortage import raise_if_shortage

_get = dict.get


class Draft:
    """``kept`` has the entries before the command. It is None if the command has assigned another dict."""

    def __init__(self, definition: Definition, kept: OrderedKeys[bytes] | None) -> None:
        self._definition = definition
        self.kept = kept
        self.entries = OrderedKeys[bytes]() if kept is None else kept
        self._values: dict[Any, Any] = {}
        self._entries_by_key: dict[Any, set[bytes]] = {}
        """These two have what the last look has found for each key."""
        self._present: dict[Any, Any] = {}
        """The committed record of each key that the command has touched, and that the last look found in the dict."""
        self._touched_count = 0
        self._touched_committed = 0
        """The number of touched keys at the last look, and of those that the dict had before the command."""
        self._committed_size: int | None = None
        self._keys: dict[bytes, Any] = {}
        """The keys by their JSON. A new key gets its declared type only at the end of the command."""
        self._lock = Lock()
        """The command may read in threads of its own."""

    @classmethod
    def scan(cls, definition: Definition, state: Any) -> Draft:
        """Index a state that keeps no indexes."""
        scan = cls(definition, None)
        scan.follow(dict(state.get(definition.table).items()), getattr(state, "interrupter", None))
        return scan

    def key_of(self, entry: bytes) -> Any:
        key = self._keys.get(key_json(entry), ABSENT)
        return self._definition.key_of(entry) if key is ABSENT else key

    def follow(self, table: Any, interrupter: Interrupter | None) -> None:
        """Nothing reports a change in place, so this looks at each record that the command has read or written, and
        has not deleted."""
        with self._lock:
            Context().run(self._follow, table, interrupter)

    def _follow(self, table: Any, interrupter: Interrupter | None) -> None:
        if self.kept is None:
            self._look_at(dict.fromkeys(table, ABSENT), table, interrupter)
            return
        before = table.before
        # A call only ever appends to ``before``.
        touched = {key: before[key] for key in islice(reversed(before), len(before) - self._touched_count)}
        self._look_at(touched, table, interrupter)
        self._touched_count += len(touched)
        self._touched_committed += sum(each is not ABSENT for each in touched.values())
        # With no key uncounted, this is the committed size. It grows if a deleted key has come back.
        size = len(table) - len(self._present) + self._touched_committed
        if self._committed_size is None:
            self._committed_size = size
        elif size != self._committed_size:
            self._look_at(before, table, interrupter)

    def _look_at(self, more: dict[Any, Any], table: Any, interrupter: Interrupter | None) -> None:
        """``more`` has the committed record of each key to look at, besides those that were present."""
        self._present.update(more)
        gone = []
        seen = self._values
        values_of = self._definition.values_of
        for key in self._present:
            if (record := _get(table, key, ABSENT)) is ABSENT:
                gone.append(key)
            try:
                values = () if record is ABSENT else values_of(key, record)
                if values == seen.get(key):
                    continue
                hash(values)  # a mutable value could change unnoticed
            except Exception as error:
                raise_if_shortage(error)
                values = None
            if interrupter is not None:
                interrupter.check()
            self._move(key, self._present[key], record)
            seen[key] = values
        for key in gone:
            del self._present[key]

    def _move(self, key: Any, committed: Any, record: Any) -> None:
        old = self._entries_by_key[key] if key in self._entries_by_key else self._entries_of(key, committed)
        new = self._entries_by_key[key] = self._entries_of(key, record)
        if old != new and self.entries is self.kept:
            self.entries = self.entries.fork()
        for entry in old - new:
            with suppress(KeyError):  # as in ``Content.change``
                self.entries.remove(entry)
        for entry in new - old:
            self.entries.add(entry)
            self._keys[key_json(entry)] = key

    def _entries_of(self, key: Any, record: Any) -> set[bytes]:
        return set() if record is ABSENT else set(self._definition.entries_of([row_of(key, record)]))
