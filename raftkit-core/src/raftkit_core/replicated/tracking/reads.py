"""What watched queries have read, and which of them a change outdates.

A query depends on *slots*: whole attributes, single keys of dict attributes, and the progress of the log. Keys count by
their hash, so a collision only causes a needless run.

A dict cannot note its own look-ups: that would slow every query, and C code bypasses its methods. So a query is run a
second time, with stand-ins that are not dicts. No caller gets the result of that run.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from threading import get_ident
from typing import Any

from raftkit_core.replicated.encoding.values import UserValue
from raftkit_core.replicated.tracking.containers import StateDict, StatePath

MAX_KEYS = 256
"""A query that reads more keys, or a change of more, counts for the whole attribute."""
TIME_SLOT_MS = 100
_LOG = ""
"""The pseudo-attribute that every entry changes. Its keys are the intervals of cluster time that have been reached."""


class Reads:
    """What one run of a query has read. With ``by_key``, the run gets stand-ins for its dicts."""

    def __init__(self, *, by_key: bool = False) -> None:
        self.slots: dict[tuple[str, int | None], None] = {}
        """Attributes, each with the hash of a key, or None for all of it."""
        self.has_dicts = False
        self.is_outdated = False
        self._thread = get_ident() if by_key else None
        self._unused: dict[str, int] = {}
        """The number of stand-ins without a look-up so far. C code may have refused them."""

    @property
    def has_keys(self) -> bool:
        return any(key is not None and name != _LOG and (name, None) not in self.slots for name, key in self.slots)

    @property
    def may_be_narrowed(self) -> bool:
        return self.has_dicts and (_LOG, None) not in self.slots

    def note(self, name: str, value: UserValue = None) -> UserValue:
        """Note a read of the attribute ``name``, and return what the query gets for its ``value``."""
        if isinstance(value, StateDict) and (name, None) not in self.slots:
            self.has_dicts = True
            if self._thread == get_ident() and len(self.slots) < MAX_KEYS:
                self._unused[name] = self._unused.get(name, 0) + 1
                return _StandIn(self, name, value)
        self.slots[name, None] = None
        return value

    def note_key(self, name: str, key: UserValue, *, is_first: bool) -> None:
        self.slots[name, hash(key) if len(self.slots) < MAX_KEYS else None] = None
        self._unused[name] -= is_first

    def note_any_entry(self) -> None:
        """Note a read of something that is not tracked, such as the time or a timer."""
        self.note(_LOG)

    def note_deadline(self, time_ms: int) -> None:
        """Note that the result may change when the cluster time reaches ``time_ms``."""
        self.slots[_LOG, time_ms // TIME_SLOT_MS if len(self.slots) < MAX_KEYS else None] = None

    def end(self) -> None:
        for name, count in self._unused.items():
            if count:
                self.note(name)


def _on_whole_dict(operation: Callable[..., Any]) -> Any:
    def method(self: _StandIn, /, *arguments: Any) -> Any:
        self._reads.note(self._name)
        return operation(self._source, *arguments)

    return method


@Mapping.register
class _StandIn:
    """Notes the keys that are looked up in a dict. Any other use counts as a read of all keys, or fails."""

    __slots__ = ("_is_used", "_name", "_reads", "_source")

    def __init__(self, reads: Reads, name: str, source: StateDict) -> None:
        self._reads = reads
        self._name = name
        self._source = source
        self._is_used = False

    def _with(self, key: UserValue) -> StateDict:
        self._reads.note_key(self._name, key, is_first=not self._is_used)
        self._is_used = True
        return self._source

    def __getitem__(self, key: UserValue) -> UserValue:
        return self._with(key)[key]

    def __contains__(self, key: UserValue) -> bool:
        return key in self._with(key)

    def get(self, key: UserValue, default: UserValue = None) -> UserValue:
        return self._with(key).get(key, default)

    __getattr__ = _on_whole_dict(getattr)
    __len__ = _on_whole_dict(len)
    __iter__ = _on_whole_dict(iter)
    __reversed__ = _on_whole_dict(reversed)
    __repr__ = _on_whole_dict(repr)
    __eq__ = _on_whole_dict(lambda source, other: source == other)
    __or__ = _on_whole_dict(lambda source, other: source | other)
    __ror__ = _on_whole_dict(lambda source, other: other | source)
    __class__: Any = property(_on_whole_dict(type))  # isinstance() reads it


class Readers[T]:
    """The readers of one machine's state by their slots. A change costs only as much as it outdates."""

    def __init__(self) -> None:
        self.changes = 0
        """Counts all changes, so that a reader that was removed can tell whether it has missed any."""
        self._by_attribute: dict[str, dict[int | None, dict[Reads, T]]] = {}
        self._outdated: dict[Reads, T] = {}
        self._time_slot = 0
        """No reader has an earlier deadline."""

    def add(self, reads: Reads, reader: T) -> None:
        for name, key in reads.slots:
            self._by_attribute.setdefault(name, {}).setdefault(key, {})[reads] = reader
            if name == _LOG and key is not None:
                self._time_slot = min(self._time_slot, key)

    def remove(self, reads: Reads) -> None:
        self._outdated.pop(reads, None)
        for name, key in reads.slots:
            slots = self._by_attribute.get(name, {})
            if (slot := slots.get(key)) is not None and slot.pop(reads, None) is not None and not slot:
                del slots[key]

    def take_outdated(self, time_ms: int) -> Iterable[T]:
        """Call this after new entries, with the time of the last one. Returns the readers that must read again."""
        first, self._time_slot = self._time_slot, time_ms // TIME_SLOT_MS
        self.note_change((_LOG,), range(first, self._time_slot + 1))
        outdated, self._outdated = self._outdated, {}
        return outdated.values()

    def note_change(self, path: StatePath, keys: Collection[UserValue] | None = None) -> None:
        """Note a change of these ``keys`` of the container at ``path``. None stands for all."""
        self.changes += 1
        if not path:
            for name in self._by_attribute if keys is None else keys:
                self.note_change((name,))
        elif slots := self._by_attribute.get(path[0]):
            keys = path[1:2] or keys
            for key in list(slots) if keys is None or len(keys) > MAX_KEYS else (None, *map(hash, keys)):
                for reads, reader in slots.pop(key, {}).items():
                    reads.is_outdated = True
                    self._outdated[reads] = reader
