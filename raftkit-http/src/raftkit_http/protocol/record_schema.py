"""Requests and responses for level 3 of ``kv/1``: records, ranges, conditional transactions and leases."""

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkit_core.errors import BadRequest, NetworkError
from raftkit_core.types.keys import (
    MAX_IF_ITEMS,
    Compare,
    DeleteRange,
    Field,
    If,
    IfOperation,
    KeyRange,
    KeyRecord,
    Keys,
    Lease,
    PutRecord,
    Range,
    RangeResult,
)
from raftkit_http.protocol.schema import (
    MAX_SAFE_INT,
    ConsistencyName,
    LeaseId,
    LeaseTtl,
    PutRequest,
    Request,
    Revision,
    are_text,
    one_of_bytes,
    text_of,
)

Count = Annotated[int, Meta(ge=1, lt=MAX_SAFE_INT)]


class KeysRequest(Request, kw_only=True):
    """Base of the requests that select keys: one ``key``, a ``prefix`` (empty: all keys), or the range from ``start``
    up to but not including ``end``. A range may lack one of its bounds, and a bound may be any bytes."""

    key: str | UnsetType = UNSET
    prefix: str | UnsetType = UNSET
    start: str | UnsetType = UNSET
    start_b64: bytes | UnsetType = UNSET
    end: str | UnsetType = UNSET
    end_b64: bytes | UnsetType = UNSET

    def selected(self) -> Keys:
        """Raises: BadRequest unless the keys are selected in exactly one way."""
        has_start = self.start is not UNSET or self.start_b64 is not UNSET
        has_end = self.end is not UNSET or self.end_b64 is not UNSET
        if (self.key is not UNSET) + (self.prefix is not UNSET) + (has_start or has_end) != 1:
            raise BadRequest(
                "select the keys by exactly one of key, prefix, and start or end", hint='"prefix": "" selects all keys'
            )
        if isinstance(self.key, str):
            return self.key
        if isinstance(self.prefix, str):
            return KeyRange.of_prefix(self.prefix)
        return KeyRange(
            one_of_bytes("start", self.start, self.start_b64) if has_start else b"",
            one_of_bytes("end", self.end, self.end_b64) if has_end else None,
        )


class RangeOperation(KeysRequest, kw_only=True):
    """A read of keys. The four bounds on revisions are inclusive, and 0 means no bound."""

    limit: Count | None = None
    max_bytes: Count | None = None
    sort_by: Literal["key"] | Field = "key"
    descending: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_revision: Revision = 0
    max_revision: Revision = 0
    min_create_revision: Revision = 0
    max_create_revision: Revision = 0

    def operation(self) -> Range:
        return Range(self.selected(), **{name: getattr(self, name) for name in Range.__struct_fields__[1:]})


class RangeRequest(RangeOperation, kw_only=True):
    """Body of ``POST /v1/range``. With ``revision``, the keys are read as they were at that revision."""

    revision: Count | None = None
    consistency: ConsistencyName = "linearizable"


def range_body(query: Range) -> dict[str, object]:
    """Return the fields of the :class:`RangeOperation` that stands for ``query``."""
    body = msgspec.structs.asdict(query)
    keys = body.pop("keys")
    if not isinstance(keys, KeyRange):
        return {"key": keys, **body}
    return {"start_b64": keys.start, **({} if keys.end is None else {"end_b64": keys.end}), **body}


class DeleteRangeRequest(KeysRequest, kw_only=True):
    """A deletion of keys: of all at once, or with ``limit`` of the first ones. ``previous`` asks for their records."""

    limit: Count | None = None
    previous: bool = False

    def operation(self) -> DeleteRange:
        return DeleteRange(self.selected(), self.previous, self.limit)


class PutOperation(PutRequest):
    """A put in a conditional transaction. ``previous`` asks for the replaced record."""

    lease: LeaseId = 0
    previous: bool = False

    def operation(self) -> PutRecord:
        put = self.command()
        return PutRecord(put.key, put.value, self.lease, if_revision=put.if_revision, previous=self.previous)


class CompareRequest(KeysRequest, kw_only=True):
    """Holds if ``field operator operand`` is true for every selected key. If there is none, a comparison of the value
    is false, and the other fields count as 0."""

    field: Field
    operator: Literal["==", "!=", "<", ">"] = "=="
    operand: Revision | str | UnsetType = UNSET
    operand_b64: bytes | UnsetType = UNSET

    def compare(self) -> Compare:
        if self.field == "value" and not isinstance(self.operand, int):
            operand: int | bytes = one_of_bytes("operand", self.operand, self.operand_b64)
        elif self.field != "value" and isinstance(self.operand, int) and self.operand_b64 is UNSET:
            operand = self.operand
        else:
            raise BadRequest(f"the operand for {self.field} must be {'text' if self.field == 'value' else 'a number'}")
        return Compare(self.selected(), self.field, self.operator, operand)


class OperationRequest(Request):
    """One operation of a conditional transaction. Exactly one of the fields must be given."""

    put: PutOperation | UnsetType = UNSET
    delete: DeleteRangeRequest | UnsetType = UNSET
    range: RangeOperation | UnsetType = UNSET
    nested: IfRequest | UnsetType = msgspec.field(name="if", default=UNSET)

    def operation(self) -> IfOperation:
        given = [form for form in (self.put, self.delete, self.range, self.nested) if not isinstance(form, UnsetType)]
        if len(given) != 1:
            raise BadRequest(f"an operation is exactly one of put, delete, range and if, not {len(given)}")
        return given[0].operation()


class IfRequest(Request):
    """Body of ``POST /v1/if``: runs the operations ``then`` if all ``compares`` hold, and ``otherwise`` if not."""

    compares: Annotated[list[CompareRequest], Meta(max_length=MAX_IF_ITEMS)] = msgspec.field(default_factory=list)
    then: Annotated[list[OperationRequest], Meta(max_length=MAX_IF_ITEMS)] = msgspec.field(default_factory=list)
    otherwise: Annotated[list[OperationRequest], Meta(max_length=MAX_IF_ITEMS)] = msgspec.field(default_factory=list)

    def operation(self) -> If:
        return If(
            [each.compare() for each in self.compares],
            [each.operation() for each in self.then],
            [each.operation() for each in self.otherwise],
        )


class IncrementRequest(Request):
    key: str
    by: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)] = 1
    ttl_ms: LeaseTtl | None = None


class GrantRequest(Request):
    ttl_ms: LeaseTtl


class LeaseRequest(Request):
    """Body of the requests that keep a lease alive or revoke it."""

    id: LeaseId


class RecordBody(msgspec.Struct, frozen=True, kw_only=True):
    """A key with everything that is stored about it. It has no value if the request said ``keys_only``."""

    key: str
    value: str | UnsetType = UNSET
    value_b64: bytes | UnsetType = UNSET
    revision: int
    create_revision: int
    version: int
    lease: int

    @classmethod
    def of(cls, record: KeyRecord, keys_only: bool = False) -> RecordBody:
        text = UNSET if keys_only else text_of(record.value)
        return cls(
            key=record.key,
            value=UNSET if text is None else text,
            value_b64=record.value if text is None else UNSET,
            revision=record.revision,
            create_revision=record.create_revision,
            version=record.version,
            lease=record.lease,
        )

    @classmethod
    def of_all(cls, records: Sequence[KeyRecord], keys_only: bool) -> list[RecordBody]:
        """As :meth:`of` for each record, but faster."""
        if keys_only or not are_text([each.value for each in records]):
            return [cls.of(each, keys_only) for each in records]
        return [
            cls(
                key=each.key,
                value=each.value.decode(),
                revision=each.revision,
                create_revision=each.create_revision,
                version=each.version,
                lease=each.lease,
            )
            for each in records
        ]

    def to_record(self) -> KeyRecord:
        value = self.value.encode() if isinstance(self.value, str) else self.value_b64
        value = value if isinstance(value, bytes) else b""
        return KeyRecord(self.key, value, self.revision, self.create_revision, self.version, self.lease)


PACKED_HEADER = "Raftkit-Packed-Records"
_unpack_records = msgspec.msgpack.Decoder(tuple[KeyRecord, ...]).decode


class RangeAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Records as they were at ``revision``. ``count`` is the number of selected keys, before filters and limits.
    ``more`` says that a limit left records out. If the request has the header ``Raftkit-Packed-Records``, a small
    range has its records as MessagePack in ``records_b64`` instead."""

    revision: int
    count: int
    more: bool
    records: list[RecordBody]
    records_b64: bytes | UnsetType = UNSET
    fits_frame: bool | UnsetType = UNSET

    def to_result(self) -> RangeResult:
        if isinstance(self.records_b64, bytes):
            try:
                return RangeResult(self.revision, _unpack_records(self.records_b64), self.count, self.more)
            except (msgspec.DecodeError, ValueError) as error:
                raise NetworkError(f"the node has sent invalid records: {error}") from error
        return RangeResult(self.revision, tuple(each.to_record() for each in self.records), self.count, self.more)


class DeleteAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """``more`` says that a limit left keys over. ``previous`` has the deleted records, if they were asked for."""

    revision: int
    deleted: int
    more: bool
    previous: list[RecordBody]


class PutAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """``previous`` is the replaced record, if there was one and the request asked for it."""

    revision: int
    previous_revision: int
    lease: int
    previous: RecordBody | None


class OperationAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one operation, under the name of that operation."""

    put: PutAnswer | UnsetType = UNSET
    delete: DeleteAnswer | UnsetType = UNSET
    range: RangeAnswer | UnsetType = UNSET
    nested: IfAnswer | UnsetType = msgspec.field(name="if", default=UNSET)


class IfAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """``succeeded`` says whether all comparisons held. ``results`` has an item for each operation that ran."""

    revision: int
    succeeded: bool
    results: list[OperationAnswer]


class LeasesAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """One page of leases. If ``more`` is true, further ones may follow after the last id."""

    leases: list[Lease]
    more: bool
