"""A simple model of ``kv/1`` at level 3, and random commands to compare machines with it.

The model shares no logic with the real rules, only the types. It copies its whole state for every command.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

from msgspec.structs import replace

from raftkit_core.errors import BadCommand, CommandRejected, LeaseNotFound, PreconditionFailed
from raftkit_core.kv.codec import check_command
from raftkit_core.testing.linearizability.counters import incremented
from raftkit_core.types.keys import (
    Compare,
    DeleteRange,
    DeleteResult,
    ExpireLeases,
    Grant,
    If,
    IfResult,
    Increment,
    IncrementResult,
    KeyChange,
    KeyRange,
    KeyRecord,
    Keys,
    Lease,
    PutRecord,
    PutResult,
    Range,
    RangeResult,
    Revoke,
)
from raftkit_core.types.kv import CompareAndSet, Delete, KvCommand, Put, Transaction, WriteResult

Records = dict[str, KeyRecord]


def matches(keys: Keys, key: str) -> bool:
    return key == keys if isinstance(keys, str) else key in keys


def records_in(records: Records, keys: Keys) -> list[KeyRecord]:
    return [records[key] for key in sorted(records, key=str.encode) if matches(keys, key)]


def read(records: Records, query: Range, revision: int) -> RangeResult:
    """Return the result of ``query`` for ``records``."""
    found = records_in(records, query.keys)
    passing = [
        each
        for each in found
        if each.revision >= query.min_revision and each.create_revision >= query.min_create_revision
        if not 0 < query.max_revision < each.revision and not 0 < query.max_create_revision < each.create_revision
    ]
    passing.sort(key=lambda each: getattr(each, query.sort_by), reverse=query.descending)
    passing = [replace(each, value=b"") if query.keys_only else each for each in passing if not query.count_only]
    taken = passing[: query.limit]
    while query.max_bytes is not None and sum(map(_size, taken[:-1])) >= query.max_bytes:
        taken.pop()
    return RangeResult(revision, tuple(taken), len(found), len(taken) < len(passing))


def _size(record: KeyRecord) -> int:
    return len(record.key.encode() + record.value)


class KvModel:
    """The records and leases after the commands so far. It ignores the bounds on the size of one command."""

    def __init__(self) -> None:
        self.records: Records = {}
        self._leases: dict[int, Lease] = {}
        self._before: Records = {}
        self._changes: list[KeyChange] = []
        self._index = 0
        self.id_base = 0
        """The number that is added to a log index for the id of a new lease."""

    @property
    def leases(self) -> list[Lease]:
        """All leases with their totals, in ascending order of ids."""
        return [
            replace(lease, key_count=len(held), size_bytes=sum(map(_size, held)))
            for lease in self._leases.values()
            for held in [self._held_by(lease.id)]
        ]

    def has_lease(self, lease_id: int) -> bool:
        return lease_id in self._leases

    def apply(self, index: int, command: Any) -> tuple[Any, list[KeyChange]]:
        """Return the result of ``command`` (for a refusal: the type of the error), and the changes that it makes.
        ``records`` is a new dict afterwards."""
        self._index, self._before, self._changes = index, self.records, []
        leases = self._leases
        self.records, self._leases = dict(self.records), dict(leases)
        try:
            result = self._run(command)
        except CommandRejected as refusal:
            self.records, self._leases = self._before, leases
            return type(refusal), []
        self._leases = {key: each for key, each in self._leases.items() if not each.is_implicit or self._held_by(key)}
        return result, self._changes

    def _run(self, command: Any) -> Any:
        match command:
            case Transaction():
                return tuple(map(self._run, command.commands))
            case CompareAndSet():
                before = self.records.get(command.key)
                if command.expected != (None if before is None else before.value):
                    raise PreconditionFailed
                return self._run(Put(command.key, command.value))
            case Put() | Delete():
                before = self.records.get(command.key)
                self._operate(command)
                is_change = isinstance(command, Put) or before is not None
                return WriteResult(self._index, 0 if before is None else before.revision, is_change)
            case Increment(key, by, ttl_ms):
                before = self.records.get(key)
                if (text := incremented(None if before is None else before.value.decode("latin-1"), by)) is None:
                    raise CommandRejected
                self._put(PutRecord(key, text.encode(), None) if before else PutRecord(key, text.encode(), 0, ttl_ms))
                return IncrementResult(self._index, int(text))
            case Grant():
                lease = self._leases[self.id_base + self._index] = Lease(self.id_base + self._index, command.ttl_ms)
                return lease
            case Revoke() if command.lease not in self._leases:
                raise LeaseNotFound
            case Revoke() | ExpireLeases():
                for lease_id in [command.lease] if isinstance(command, Revoke) else command.leases:
                    if self._leases.pop(lease_id, None) is not None:
                        self._delete(self._held_by(lease_id))
                return DeleteResult(self._index, len(self._changes))
            case _:
                return self._operate(command)

    def _operate(self, operation: Any) -> Any:
        match operation:
            case If():
                holds = all(map(self._holds, operation.compares))
                branch = operation.then if holds else operation.otherwise
                return IfResult(self._index, holds, tuple(map(self._operate, branch)))
            case Range():
                return read(self.records, operation, self._index)
            case Put():
                return self._put(PutRecord(operation.key, operation.value, if_revision=operation.if_revision))
            case PutRecord():
                return self._put(operation)
            case Delete():
                self._require(operation.key, operation.if_revision)
                return self._operate(DeleteRange(operation.key))
            case _:
                found = records_in(self.records, operation.keys)
                gone = found[: operation.limit]
                self._delete(gone)
                return DeleteResult(self._index, len(gone), gone != found, tuple(gone) if operation.previous else ())

    def _held_by(self, lease_id: int) -> list[KeyRecord]:
        return [each for each in records_in(self.records, KeyRange()) if each.lease == lease_id]

    def _require(self, key: str, revision: int | None) -> None:
        if revision not in (None, self.records[key].revision if key in self.records else 0):
            raise PreconditionFailed

    def _holds(self, compare: Compare) -> bool:
        values = [getattr(each, compare.field) for each in records_in(self._before, compare.keys)]
        if not values and compare.field == "value":
            return False
        signs = {(value > compare.operand) - (value < compare.operand) for value in values or [0]}
        return signs <= {"==": {0}, "!=": {-1, 1}, "<": {-1}, ">": {1}}[compare.operator]

    def _put(self, put: PutRecord) -> PutResult:
        before = self.records.get(put.key)
        if before is None and None in (put.value, put.lease):
            raise PreconditionFailed
        if put.lease and put.lease not in self._leases:
            raise LeaseNotFound
        self._require(put.key, put.if_revision)
        old = before or KeyRecord(put.key, b"", 0, self._index, 0)
        lease = old.lease if put.lease is None else put.lease
        if put.ttl_ms:
            lease = self.id_base + self._index
            self._leases[lease] = Lease(lease, put.ttl_ms, is_implicit=True)
        value = old.value if put.value is None else put.value
        self.records[put.key] = KeyRecord(put.key, value, self._index, old.create_revision, old.version + 1, lease)
        self._changes.append(KeyChange(put.key, self._index, self.records[put.key], before))
        return PutResult(self._index, old.revision, lease, before if put.previous else None)

    def _delete(self, records: Sequence[KeyRecord]) -> None:
        for record in records:
            del self.records[record.key]
            self._changes.append(KeyChange(record.key, self._index, None, record))


KEYS = ("k", "k/1", "k/2", "k/2/a", "k/3", "k/é", "k/€", "k0", "k\U0010ffff")
ALL_MODEL_KEYS = KeyRange(b"k", b"l")
_BOUNDS = (*(key.encode() for key in KEYS), b"k/", b"k/2\0", b"k/\xc3", b"k/\xc3\xff", b"k/\x80", b"k\xff", b"l")
_VALUES = (b"", b"a", b"7", b"longer")


class RandomCommands:
    """Draws valid commands and queries on the keys in ``ALL_MODEL_KEYS``, which often hit what ``model`` has."""

    def __init__(self, random: Random, model: KvModel, ttl_ms: int = 1000) -> None:
        self._random = random
        self._model = model
        self._ttl_ms = ttl_ms

    def command(self) -> Any:
        while True:
            command = self._any_command()
            try:
                check_command(command)
            except BadCommand:  # it may change a key twice
                continue
            return command

    def _any_command(self) -> Any:
        random = self._random
        match random.randrange(14):
            case 12 | 13:
                by = random.choice([1, 1, -3, 2**63 - 1])
                return Increment(random.choice(KEYS), by, random.choice([0, self._ttl_ms]))
            case 0:
                return Grant(self._ttl_ms)
            case 1:
                return random.choice([Revoke(self._lease()), Grant(self._ttl_ms)])
            case 2:
                return PutRecord(random.choice(KEYS), random.choice(_VALUES), ttl_ms=self._ttl_ms)
            case 3:
                return Transaction([self._single() for _ in range(random.randint(1, 3))])
            case 4 | 5:
                return self._single()
            case 6 | 7 | 8:
                return self._write()
            case _:
                return self.conditional(2)

    def _single(self) -> KvCommand:
        random, key = self._random, self._random.choice(KEYS)
        value, revision = random.choice(_VALUES), random.choice([None, None, self._number("revision")])
        swap = CompareAndSet(key, random.choice([None, *_VALUES]), value)
        choices: list[KvCommand] = [Put(key, value), Put(key, value, revision), Delete(key, revision), swap]
        return random.choice(choices)

    def _write(self) -> PutRecord | DeleteRange:
        random = self._random
        if random.random() < 0.25:
            return DeleteRange(self.keys(), random.random() < 0.5, random.choice([None, None, 1, 2]))
        value, lease = random.choice([None, *_VALUES, *_VALUES]), random.choice([None, 0, self._lease(), self._lease()])
        revision = self._number("revision") if random.random() < 0.1 else None
        return PutRecord(random.choice(KEYS), value, lease, 0, revision, random.random() < 0.5)

    def conditional(self, depth: int, *, is_read_only: bool = False) -> If:
        def operation() -> Any:
            kind = self._random.randrange(6)
            if kind == 0 and depth:
                return self.conditional(depth - 1, is_read_only=is_read_only)
            if kind <= 1 or is_read_only:
                return self.range()
            return single if kind == 2 and not isinstance(single := self._single(), CompareAndSet) else self._write()

        compares, then, otherwise = (range(self._random.randint(0, most)) for most in (2, 4, 2))
        return If([self._compare() for _ in compares], [operation() for _ in then], [operation() for _ in otherwise])

    def _compare(self) -> Compare:
        field: Any = self._random.choice(["value", "version", "create_revision", "revision", "lease"])
        operator: Any = self._random.choice(["==", "!=", "<", ">"])
        operand = self._random.choice(_VALUES) if field == "value" else self._number(field)
        return Compare(self.keys(), field, operator, operand)

    def range(self) -> Range:
        random = self._random
        options: dict[str, Any] = {
            "limit": random.randint(1, 4),
            "max_bytes": random.randint(1, 20),
            "sort_by": random.choice(["value", "version", "create_revision", "revision", "lease"]),
            "descending": True,
            "keys_only": True,
            "count_only": random.random() < 0.5,
            random.choice(["min_revision", "max_revision"]): self._number("revision"),
            random.choice(["min_create_revision", "max_create_revision"]): self._number("create_revision"),
        }
        return Range(self.keys(), **{name: value for name, value in options.items() if random.random() < 0.25})

    def keys(self) -> Keys:
        random = self._random
        bounds = random.choices(_BOUNDS, k=2)
        choices: list[Keys] = [random.choice(KEYS), ALL_MODEL_KEYS, KeyRange(*sorted(bounds)), KeyRange(*bounds)]
        return random.choice(choices)

    def _number(self, field: str) -> int:
        choices: list[int] = [0, *(getattr(each, field) for each in self._model.records.values())]
        return self._random.choice(choices)

    def _lease(self) -> int:
        known = [lease.id for lease in self._model.leases]
        return self._random.choice(known[-4:]) if known and self._random.random() < 0.9 else self._random.randint(1, 50)
