"""An index as one command sees it, with the changes that it has made so far."""

from contextlib import suppress
from contextvars import Context
from itertools import chain, compress, islice, repeat
from operator import is_not
from threading import Lock
from typing import Any

from raftkit_core.replicated.indexing.definition import Definition, key_json, row_of
from raftkit_core.replicated.tracking.containers import ABSENT
from raftkit_core.replicated.tracking.interrupter import Interrupter
from raftkit_core.util.ordered_keys import OrderedKeys
from raftkit_core.util.shortage import raise_if_shortage, suppress_data_errors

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
        self._held: dict[Any, Any] = {}
        """The records at the last look that may change in place, by key."""
        self._seen_fields: dict[Any, Any] = {}
        """What ``Definition.read_fields`` has returned for each of them."""
        self._touched_count = 0
        self._written_count: int | None = None
        """How many keys of the dict's ``before`` and ``written`` have been looked at."""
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
        """Look at each key that the command has touched since the last look."""
        with self._lock:
            Context().run(self._follow, table, interrupter)

    def _follow(self, table: Any, interrupter: Interrupter | None) -> None:
        if self.kept is None:
            keys, before = dict.fromkeys(chain(self._values, table)), {}
        else:
            keys, before = dict.fromkeys(chain(self._touched_keys(table), self._changed_in_place())), table.before
        for key in keys:
            if interrupter is not None:
                interrupter.check()
            self._look_at(key, before.get(key, ABSENT), _get(table, key, ABSENT))

    def _touched_keys(self, table: Any) -> list[Any]:
        """A call only ever appends to ``before`` and to ``written``."""
        if table.written is None:
            table.written = []
        keys = list(islice(reversed(table.before), len(table.before) - self._touched_count))
        keys += () if self._written_count is None else table.written[self._written_count :]
        self._touched_count, self._written_count = len(table.before), len(table.written)
        return keys

    def _changed_in_place(self) -> list[Any]:
        """Nothing reports such a change, so compare the fields that the index reads, without Python code for each."""
        if (read_fields := self._definition.read_fields) is not None:
            with suppress_data_errors():
                fields = map(read_fields, self._held.values())
                differences = map(map, repeat(is_not), fields, self._seen_fields.values())  # 1.0 and 1.00 are equal
                return list(compress(self._held, map(any, differences)))
        return list(self._held)

    def _look_at(self, key: Any, committed: Any, record: Any) -> None:
        self._hold(key, record)
        try:
            values = () if record is ABSENT else self._definition.values_of(key, record)
            if values == self._values.get(key):
                return
            hash(values)  # a mutable value could change unnoticed
        except Exception as error:
            raise_if_shortage(error)
            values = None
        self._move(key, committed, record)
        self._values[key] = values

    def _hold(self, key: Any, record: Any) -> None:
        if record is ABSENT or self._definition.is_settled(record):
            self._held.pop(key, None)
            self._seen_fields.pop(key, None)
            return
        self._held[key] = record
        self._seen_fields[key] = (ABSENT,)
        if (read_fields := self._definition.read_fields) is not None:
            with suppress_data_errors():
                hash(fields := read_fields(record))  # a wrong type may be mutable
                self._seen_fields[key] = fields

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
