"""Applies the commands of ``kv/1`` to records and leases, for the memory, SQLite and Redis machines alike.

A result must not depend on where a batch begins or ends, or on how a store pages its reads, because both differ between
nodes.
"""

import operator
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from msgspec import UNSET, UnsetType

from raftkit_core.errors import CommandRejected, LeaseNotFound, PreconditionFailed, TooManyKeys
from raftkit_core.kv.changes import BatchChanges, KvResults, record_after
from raftkit_core.kv.draft import BOUNDS_TEXT, Budget, Draft
from raftkit_core.kv.ranges import Selection
from raftkit_core.kv.rules import Cells, commands_in, decide, decide_all, named_keys, parts_of, shown
from raftkit_core.kv.store import KvReader
from raftkit_core.state_machine.interface import AppliedEntries, AppliedEntry
from raftkit_core.types.keys import (
    INCREMENT_LEVEL,
    KEPT_VALUES_LEVEL,
    LEASE_IDS_LEVEL,
    MAX_KEYS_AT_ONCE,
    RECORDS_LEVEL,
    Compare,
    DeleteRange,
    DeleteResult,
    ExpireLeases,
    Grant,
    If,
    IfOperation,
    IfResult,
    Increment,
    IncrementResult,
    KeyRange,
    KeyRecord,
    Keys,
    Lease,
    OperationResult,
    Owned,
    PutRecord,
    PutResult,
    Range,
    RecordCommand,
    Revoke,
)
from raftkit_core.types.kv import CompareAndSet, Delete, KvCommand, Put, Transaction, WriteResult

_VALUE_COMMANDS = frozenset((Put, Delete, CompareAndSet, Transaction))
_NUMBER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_COUNTER_RANGE = range(-(2**63), 2**63)
_LONGEST_NUMBER = b"%d" % _COUNTER_RANGE.start
_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}


class Update(NamedTuple):
    """The outcome of a batch: what the machine must return, and what it must store."""

    results: KvResults
    records: dict[str, tuple[KeyRecord | None, KeyRecord | None]]
    """For each changed key, the record that is stored and the one to store instead; None means absent.

    The stored record lacks its value if it was not in the first answer of :meth:`KvReader.records` and no result
    needs it.
    """
    leases: dict[int, Lease | None]
    """The leases to store, by id; None for one to delete, which may never have been stored."""


async def apply_entries(reader: KvReader, entries: Sequence[AppliedEntry], level: int, id_base: int = 0) -> Update:
    """Compute what ``entries`` do to the state of ``reader``. ``level`` and ``id_base`` are the machine's
    ``cluster_level`` and ``cluster_id_base``. Raises: what ``reader`` raises.

    To write a ``kv/1`` state machine, give these rules a ``KvReader`` of your records and leases, store the ``Update``,
    and return its ``results``. Answer the ``RECORD_QUERIES`` with ``kv.queries.answer``, and use ``encode_state`` and
    ``StateDecoder`` for snapshots. ``RangeReader.start_of_last`` or ``KvTable.key_from_end`` makes descending pages
    cheap.

    Set ``new_in`` to the feature level that you support: ``KV_NEW_IN`` for transactions (2), ``KV_LEVELS`` if you use
    these rules (3), or ``KV_LEVELS_5`` if you also pass ``id_base``. Without that, a lease's id is the log index of its
    grant, which another cluster may use too. The cluster stays at the lowest level of its members. A subclass of a
    built-in machine must set ``new_in`` itself if it overrides ``apply``, ``query``, ``snapshot`` or ``restore``.
    """
    return await apply_commands(reader, *indexes_and_commands(entries), level, id_base)


def indexes_and_commands(entries: Sequence[AppliedEntry]) -> tuple[Sequence[int], list[Any]]:
    if type(entries) is AppliedEntries:
        return range(entries.first_index, entries.first_index + len(entries.commands)), entries.commands
    return [entry.log_id.index for entry in entries], [entry.command for entry in entries]


async def apply_commands(
    reader: KvReader, indexes: Sequence[int], commands: Sequence[Any], level: int, id_base: int = 0
) -> Update:
    """As :func:`apply_entries`, for ``commands`` at the log indexes ``indexes``."""
    draft = Draft(reader)
    await draft.prefetch(*_named(commands))
    results = KvResults()
    effects = results.effects = BatchChanges(
        level, [], leases=draft.changed_leases, without_values=draft.without_values
    )
    records = draft.records
    for index, command in zip(indexes, commands, strict=True):
        if type(command) is Put and command.if_revision is None:
            key = command.key
            before = records[key] if key in records else await draft.get(key)
            if before is None or not before.lease:  # the usual case, which cannot fail and needs no undo
                draft.replace(key, before, record_after(key, command.value, index, before, level))
                results.append(WriteResult(index, 0 if before is None else before.revision))
                effects.by_entry.append(before)
                effects.replaced_bytes += 0 if before is None else len(before.value)
                continue
        try:
            if type(command) in _VALUE_COMMANDS:
                result = await _write_values(draft, command, index, level)
            else:
                result = await _Entry(draft, index, level, id_base).run(command)
            changes = draft.commit()
        except CommandRejected as refusal:
            draft.undo()
            result = refusal.with_traceback(None)
            changes = ()
        results.append(result)
        effects.by_entry.append(changes)
        effects.further_changes += len(changes[1:])
        for change in changes:
            effects.replaced_bytes += 0 if change.previous is None else len(change.previous.value)
    changed = {key: (stored, records[key]) for key, stored in draft.stored.items() if records[key] is not stored}
    return Update(results, changed, draft.changed_leases)


def _named(commands: Iterable[Any]) -> tuple[list[str], list[int]]:
    """Return the single keys and the leases that ``commands`` name, so that the store can read them in one go."""
    keys: list[str] = []
    leases: list[int] = []
    for command in commands:
        if type(command) is Transaction:
            keys += [each.key for each in command.commands]
        elif type(command) in _VALUE_COMMANDS or type(command) is Increment:
            keys.append(command.key)
        else:
            for part in parts_of(command):
                if type(key := named_keys(part)) is str:
                    keys.append(key)
                if type(part) in (PutRecord, Revoke) and part.lease:
                    leases.append(part.lease)
                elif type(part) is ExpireLeases:
                    leases += part.leases
    return keys, leases


async def read_if(reader: KvReader, command: If, revision: int) -> IfResult:
    """Run an :class:`If` that has no writes on the state of ``reader``, which is at the log index ``revision``."""
    draft = Draft(reader)
    await draft.prefetch(*_named([command]))
    result = await _Entry(draft, revision, RECORDS_LEVEL).run(command)
    assert isinstance(result, IfResult), "the result of an If"
    return result


async def _write_values(draft: Draft, command: KvCommand | Transaction, index: int, level: int) -> Any:
    """Run a command of level 1 or 2, and return its result or refusal. Such a put detaches the key from its lease."""
    records = draft.records
    cells: Cells = {}
    for each in commands_in(command):
        record = records[each.key] if each.key in records else await draft.get(each.key)
        if record is not None and type(each) is CompareAndSet and each.expected is not None:
            cells[each.key] = await draft.value_to_compare(record, each.expected), record.revision
        else:
            cells[each.key] = None if record is None else (b"", record.revision)
    result: Any
    if isinstance(command, Transaction):
        result, changed = decide_all(command, index, cells)
    else:
        result, after = decide(command, index, cells[command.key])
        changed = {} if after is cells[command.key] else {command.key: after}
    for key, cell in changed.items():
        draft.set(key, None if cell is None else record_after(key, cell[0], index, records[key], level), index)
    return result


class _Branch(NamedTuple):
    """An :class:`If` whose comparisons are decided, with the operations that will run."""

    succeeded: bool
    operations: list[IfOperation | _Branch]


class _Entry:
    """Runs one command of level 3 on ``draft``. A refusal is raised, and the caller undoes the changes."""

    def __init__(self, draft: Draft, index: int, level: int, id_base: int = 0) -> None:
        self._draft = draft
        self._index = index
        self._level = level
        self._lease_id = id_base + index if level >= LEASE_IDS_LEVEL else index
        self._budget = Budget()
        self._owner: str | UnsetType = UNSET

    async def run(self, command: RecordCommand) -> OperationResult | IncrementResult | Lease:
        if self._level < RECORDS_LEVEL:
            raise CommandRejected(f"{type(command).__name__} needs level {RECORDS_LEVEL} of kv/1")
        match command:
            case Owned():
                if self._level < LEASE_IDS_LEVEL:
                    raise CommandRejected(f"Owned needs level {LEASE_IDS_LEVEL} of kv/1")
                self._owner = command.owner
                return await self.run(command.command)
            case Increment():
                return await self._increment(command)
            case Grant():
                return self._grant(command.ttl_ms, is_implicit=False)
            case Revoke():
                return await self._end_leases([self._lease(command.lease)])
            case ExpireLeases():
                known = map(self._draft.leases.get, dict.fromkeys(command.leases))
                return await self._end_leases([lease for lease in known if lease is not None])
            case If():
                return await self._operate(await self._decide(command))
            case _:
                return await self._operate(command)

    # --- single keys --------------------------------------------------------------------------------------------------

    async def _require_revision(self, key: str, revision: int | None) -> None:
        if revision is not None:
            record = await self._draft.get(key)
            result, _ = decide(Delete(key, revision), self._index, None if record is None else (b"", record.revision))
            if isinstance(result, PreconditionFailed):
                raise result

    async def _put(self, put: PutRecord) -> PutResult:
        before, value, lease = await self._draft.get(put.key), put.value, put.lease
        if before is None and (value is None or lease is None):
            raise PreconditionFailed(f"key {shown(put.key)} does not exist")
        if lease is None:
            lease = before.lease if before else 0
        if lease:
            self._lease(lease)
        await self._require_revision(put.key, put.if_revision)
        if before is not None and (put.previous or (value is None and self._level >= KEPT_VALUES_LEVEL)):
            before = await self._spend(before)
        if value is None:
            value = (await self._draft.with_value(before)).value if before else b""
        if put.ttl_ms:
            lease = self._grant(put.ttl_ms, is_implicit=True).id
        self._draft.set(put.key, record_after(put.key, value, self._index, before, self._level, lease), self._index)
        return PutResult(self._index, before.revision if before else 0, lease, before if put.previous else None)

    async def _increment(self, command: Increment) -> IncrementResult:
        if self._level < INCREMENT_LEVEL:
            raise CommandRejected(f"Increment needs level {INCREMENT_LEVEL} of kv/1")
        key = command.key
        before = await self._draft.get(key)
        text = b"0" if before is None else await self._draft.value_to_compare(before, _LONGEST_NUMBER)
        if not _NUMBER.fullmatch(text) or int(text) not in _COUNTER_RANGE:
            raise CommandRejected(
                f"key {shown(key)} does not hold a decimal integer within 64 bits; nothing was changed",
                hint="use another key, or put a whole number such as 0 there, without blanks or leading zeros",
            )
        if (number := int(text) + command.by) not in _COUNTER_RANGE:
            raise CommandRejected(
                f"adding {command.by} to key {shown(key)} would overflow 64 bits; nothing was changed"
            )
        lease, ttl_ms = (0, command.ttl_ms) if before is None else (None, 0)
        await self._put(PutRecord(key, b"%d" % number, lease, ttl_ms))
        return IncrementResult(self._index, number)

    # --- ranges and conditions ----------------------------------------------------------------------------------------

    async def _spend(self, record: KeyRecord) -> KeyRecord:
        """Count ``record`` against the budget, and only then return it with its value."""
        if not self._budget.spend(1, self._draft.size_of(record)):
            raise _too_many()
        return await self._draft.with_value(record)

    async def _fetch(self, keys: Keys, *, is_returned: bool) -> list[KeyRecord]:
        """Return all records of ``keys``. A single key counts against the budget, and is sure to have its value, only
        if the result has it."""
        if isinstance(keys, KeyRange):
            records, more = await self._draft.scan(keys, self._budget)
            if more:
                raise _too_many()
            return records
        record = await self._draft.get(keys)
        return [] if record is None else [await self._spend(record) if is_returned else record]

    async def _delete(self, delete: DeleteRange) -> DeleteResult:
        if delete.limit is not None and isinstance(delete.keys, KeyRange):
            records, more = await self._draft.scan(delete.keys, self._budget, min(delete.limit, MAX_KEYS_AT_ONCE))
        else:
            records = await self._fetch(delete.keys, is_returned=delete.previous)
            more = False
        self._draft.delete(records, self._index)
        return DeleteResult(self._index, len(records), more, tuple(records) if delete.previous else ())

    async def _holds(self, compare: Compare) -> bool:
        holds, records = _OPERATORS[compare.operator], await self._fetch(compare.keys, is_returned=False)
        if not records:
            return compare.field != "value" and holds(0, compare.operand)
        if isinstance(compare.operand, bytes) and len(records) == 1:
            return holds(await self._draft.value_to_compare(records[0], compare.operand), compare.operand)
        return all(holds(getattr(record, compare.field), compare.operand) for record in records)

    async def _decide(self, command: If) -> _Branch:
        """Decide the comparisons of ``command``, and those that are nested in the branch that it takes."""
        succeeded = True
        for compare in command.compares:
            succeeded = succeeded and await self._holds(compare)
        taken = command.then if succeeded else command.otherwise
        return _Branch(succeeded, [await self._decide(each) if isinstance(each, If) else each for each in taken])

    async def _operate(self, operation: IfOperation | _Branch) -> OperationResult:
        match operation:
            case PutRecord():
                return await self._put(operation)
            case Put():
                return await self._put(PutRecord(operation.key, operation.value, if_revision=operation.if_revision))
            case DeleteRange():
                return await self._delete(operation)
            case Delete():
                await self._require_revision(operation.key, operation.if_revision)
                return await self._delete(DeleteRange(operation.key))
            case Range():
                records, selection = await self._fetch(operation.keys, is_returned=True), Selection(operation)
                selection.add(records)
                return selection.result(self._index, len(records))
            case _:
                assert isinstance(operation, _Branch), "every If is decided before the first operation"
                results = [await self._operate(each) for each in operation.operations]
                return IfResult(self._index, operation.succeeded, tuple(results))

    # --- leases -------------------------------------------------------------------------------------------------------

    def _lease(self, lease_id: int) -> Lease:
        lease = self._draft.leases.get(lease_id)
        if lease is None:
            raise lease_not_found(lease_id)
        return lease

    def _grant(self, ttl_ms: int, *, is_implicit: bool) -> Lease:
        lease = Lease(self._lease_id, ttl_ms, is_implicit=is_implicit, owner=self._owner)
        self._draft.set_lease(lease.id, lease)
        return lease

    async def _end_leases(self, leases: Sequence[Lease]) -> DeleteResult:
        """End the first of ``leases`` that fit the budget. One lease always fits."""
        ending: list[Lease] = []
        for lease in leases:
            if not self._budget.spend(lease.key_count, lease.size_bytes):
                break
            ending.append(lease)
        records = await self._draft.records_of(ending)
        self._draft.delete(records, self._index)
        for lease in ending:
            self._draft.set_lease(lease.id, None)
        return DeleteResult(self._index, len(records), len(ending) < len(leases))


def lease_not_found(lease_id: int) -> LeaseNotFound:
    return LeaseNotFound(f"the lease {lease_id} does not exist")


def _too_many() -> TooManyKeys:
    return TooManyKeys(
        f"the command would touch more than {BOUNDS_TEXT}; nothing was changed",
        hint="use smaller ranges, or delete in batches by giving a limit",
    )


__all__ = ["Update", "apply_entries"]
