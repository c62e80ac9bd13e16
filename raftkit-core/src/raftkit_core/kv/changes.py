"""The changes of one applied batch: how a machine reports them with its results, and how watches read them."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, TypeAlias, overload

import msgspec

from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.rules import commands_in
from raftkit_core.state_machine.interface import NoneRefused
from raftkit_core.types.entry import Entries, decode_envelope, indexes_of
from raftkit_core.types.keys import RECORDS_LEVEL, KeyChange, KeyRecord, Lease
from raftkit_core.types.kv import Delete, KvCommand, KvEvent, Transaction, WriteResult

_CODEC = KvCodec()

EntryChanges: TypeAlias = tuple[KeyChange, ...] | KeyRecord | None
"""The changes that one entry made. For a plain ``Put`` it may instead be only the replaced record (None: the key was
created), since the rest follows from the command."""


class BatchChanges(msgspec.Struct, gc=False):
    """What the entries of a batch changed, beyond what their results say."""

    level: int
    by_entry: list[EntryChanges]
    replaced_bytes: int = 0
    """Total size of the replaced and deleted values."""
    further_changes: int = 0
    """Number of changes beyond the first of each entry."""
    leases: dict[int, Lease | None] | None = None
    """The leases that have changed, by id; None for one that has ended."""
    without_values: dict[str, int] | None = None
    """The key and revision of each replaced record whose value was dropped, because the batch replaced too many."""


class KvResults(list[Any]):
    """The results of a batch, together with its changes. A machine must return this object itself from ``apply``,
    because the node takes watch events and lease timers from it."""

    __slots__ = ("effects",)
    effects: BatchChanges


class Overwritten(NoneRefused[WriteResult]):
    """Results of consecutive entries that each set a key's value. A result is created only on access, because followers
    usually never read the results."""

    __slots__ = ("_first", "effects", "revisions")

    def __init__(self, first: int, revisions: Sequence[int], effects: BatchChanges | None = None) -> None:
        self._first = first
        self.revisions = tuple(revisions)  # unlike a list, a tuple of ints is soon ignored by the garbage collector
        self.effects = effects

    def __len__(self) -> int:
        return len(self.revisions)

    def __iter__(self) -> Iterator[WriteResult]:
        return map(WriteResult, count(self._first), self.revisions)

    @overload
    def __getitem__(self, at: int) -> WriteResult: ...

    @overload
    def __getitem__(self, at: slice) -> Sequence[WriteResult]: ...

    def __getitem__(self, at: int | slice) -> WriteResult | Sequence[WriteResult]:
        if isinstance(at, slice):
            return list(self)[at]
        return WriteResult(range(self._first, self._first + len(self.revisions))[at], self.revisions[at])

    def __eq__(self, other: object) -> bool:
        return list(self) == list(other) if isinstance(other, Overwritten | list) else NotImplemented

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))


def record_after(key: str, value: bytes, index: int, before: KeyRecord | None, level: int, lease: int = 0) -> KeyRecord:
    """Return the record that a put at log index ``index`` leaves. Below level 3, versions are not counted, so that the
    state equals that of older releases."""
    if before is None or level < RECORDS_LEVEL:
        return KeyRecord(key, value, index, index, 1, lease)
    return KeyRecord(key, value, index, before.create_revision, before.version + 1, lease)


class KvPart(msgspec.Struct, eq=False):
    """One applied batch of log entries, kept so that key watches can create events from it."""

    last: int
    entries: Entries
    outcome: BatchChanges | Sequence[Any]
    """The changes of the batch, or its results if the machine reports no changes."""
    size_bytes: int
    replaced_bytes: int
    changes: int
    """Size of the batch as counted against the limit of the watch buffer: one for each changed key, and at least one
    for each command."""

    def lacks_value(self, changes: Sequence[KeyChange]) -> bool:
        """Whether the previous value of one of ``changes`` was dropped."""
        if not isinstance(self.outcome, BatchChanges) or not (dropped := self.outcome.without_values):
            return False
        return any(each.previous is not None and dropped.get(each.key) == each.previous.revision for each in changes)

    def key_changes(self, revisions: Sequence[int] | None) -> list[KeyChange]:
        """Return the changes of the entries with the given ``revisions``, or of all entries, in log order."""
        indexes = indexes_of(self.entries)
        outcome = self.outcome
        payloads: Sequence[bytes] = self.entries.payloads
        effects = outcome.by_entry if isinstance(outcome, BatchChanges) else outcome
        if revisions is not None:
            positions = [bisect_left(indexes, each) for each in revisions]
            indexes = revisions
            payloads = [payloads[at] for at in positions]
            effects = [effects[at] for at in positions]
        if not isinstance(outcome, BatchChanges):
            return [
                each for entry in zip(indexes, _commands(payloads), effects, strict=True) for each in _inferred(*entry)
            ]
        found: list[KeyChange] = []
        commands: list[Any] = []
        for position, effect in enumerate(effects):
            if isinstance(effect, tuple):
                found += effect
            else:
                commands = commands or _commands(payloads)
                put, index = commands[position], indexes[position]
                record = record_after(put.key, put.value, index, effect, outcome.level)
                found.append(KeyChange(put.key, index, record, effect))
        return found


def _commands(payloads: Sequence[bytes]) -> list[Any]:
    return _CODEC.decode_commands([decode_envelope(each).body for each in payloads])


def _inferred(index: int, command: Any, result: Any) -> Iterator[KeyChange]:
    """Yield the changes of a command from its result alone. Of a previous record, only the revision is known."""
    if isinstance(result, Exception):
        return
    for each, done in zip(commands_in(command), result if type(command) is Transaction else [result], strict=True):
        if (event := event_of(each, index, done)) is not None:
            key, before = event.key, event.previous_revision
            record = None if event.value is None else KeyRecord(key, event.value, index, index)
            yield KeyChange(key, index, record, KeyRecord(key, b"", before, before) if before else None)


def event_of(command: KvCommand, index: int, result: Any) -> KvEvent | None:
    """Return the event for ``command``, applied at ``index``; None if the command changed nothing."""
    if not isinstance(result, WriteResult) or not result.changed:
        return None
    value = None if isinstance(command, Delete) else command.value
    return KvEvent(key=command.key, value=value, revision=index, previous_revision=result.previous_revision)


__all__ = ["KvResults"]
