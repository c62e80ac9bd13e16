"""Checks the types of the arguments of calls for records and leases. Nodes and remote clients share these checks, so
that both refuse the same mistakes with the same words."""

import reprlib
from typing import Any, Literal, get_args, get_origin

import msgspec

from raftkit_core.errors import BadRequest, RaftError
from raftkit_core.kv.rules import parts_of
from raftkit_core.types.keys import (
    MAX_IF_DEPTH,
    Compare,
    DeleteRange,
    GetLease,
    If,
    IfOperation,
    KeyRange,
    Keys,
    Lease,
    Range,
)
from raftkit_core.types.kv import KvCommand, Transaction
from raftkit_core.types.text import as_text

_ENCODING_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError)
_WANTED = {
    "key": "a str that is not empty",
    "keys": "a KeyRange, or one key as a str that is not empty",
    "value": "bytes",
    "expected": "bytes or None",
    "lease": "the id of a lease",
    "operand": "bytes for the value, and a whole number for other fields",
    "limit": "a whole number from 1",
    "max_bytes": "a whole number from 1",
    "if_revision": "a whole number from 0",
    "after": "a whole number from 0",
}
"""What a field must be, by its name."""
_ITEM_TYPES = {
    "commands": get_args(KvCommand),
    "compares": (Compare,),
    "then": get_args(IfOperation),
    "otherwise": get_args(IfOperation),
}
"""What each list of a :class:`Transaction` or an :class:`If` may contain."""


def lease_id(lease: int | Lease) -> int:
    return lease.id if isinstance(lease, Lease) else lease


def checked_lease(lease: int | Lease) -> int:
    """Return the id of ``lease``, for a call that writes nothing. Raises: BadRequest."""
    return checked(GetLease(lease_id(lease))).lease


def checked_range(query: Range | Keys, revision: int | None = None) -> Range:
    """Check the arguments of ``kv_range``, and return ``query`` as a :class:`Range`. Raises: BadRequest."""
    if revision is not None and (type(revision) is not int or revision < 1):
        raise BadRequest(
            f"revision must be a whole number from 1, not {reprlib.repr(revision)}",
            hint="leave it out to read the present",
        )
    return checked(query if isinstance(query, Range) else Range(query))


def checked[Query: msgspec.Struct](query: Query) -> Query:
    """Return ``query`` if its fields have the declared types and limits. Raises: BadRequest."""
    try:
        decoded = _decoded(query, type(query))
    except _ENCODING_ERRORS as error:
        name_wrong_field(query, BadRequest)
        raise BadRequest(f"invalid {type(query).__name__}: {error}") from error
    check_selections(query, BadRequest)
    return decoded  # type: ignore[no-any-return]


def check_selections(request: object, refusal: type[RaftError]) -> None:
    """Raise ``refusal`` if ``request`` has a list in place of a key or range. A :class:`KeyRange` is encoded as a list,
    so decoding alone would take an empty list for all keys."""
    for part in parts_of(request):
        if isinstance(part, (DeleteRange, Range, Compare)) and not isinstance(part.keys, (str, KeyRange)):
            raise _wrong(part, "keys", _WANTED["keys"], refusal)


def name_wrong_field(request: msgspec.Struct, refusal: type[RaftError], depth: int = 1) -> None:
    """Raise ``refusal`` for the first field of ``request`` that does not have its declared type. This is slow, and
    only meant to explain why ``request`` could not be encoded or decoded."""
    if isinstance(request, If | Transaction):
        _name_wrong_item(request, refusal, depth)
        return
    for field in msgspec.structs.fields(request):
        try:
            _decoded(getattr(request, field.name), field.type)
        except _ENCODING_ERRORS:
            raise _wrong(request, field.name, _wanted(field), refusal) from None


def _name_wrong_item(request: If | Transaction, refusal: type[RaftError], depth: int) -> None:
    if depth > MAX_IF_DEPTH:
        raise refusal(f"at most {MAX_IF_DEPTH} If may be nested in each other")
    for name, kinds in _ITEM_TYPES.items():
        items = getattr(request, name, ())
        if not isinstance(items, list | tuple) or not all(isinstance(item, kinds) for item in items):
            raise _wrong(request, name, f"a list of {', '.join(kind.__name__ for kind in kinds)}", refusal)
        for item in items:
            name_wrong_field(item, refusal, depth + 1)


def _decoded(value: object, declared: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value, enc_hook=as_text), type=declared)


def _wanted(field: msgspec.structs.FieldInfo) -> str:
    if choices := _choices(field.type):
        return f"one of {', '.join(map(repr, choices))}"
    return "True or False" if field.type is bool else _WANTED.get(field.name, "a whole number")


def _choices(declared: Any) -> list[str]:
    """Return the values of the ``Literal`` types in ``declared``."""
    if get_origin(declared) is Literal:
        return list(get_args(declared))
    return [choice for each in get_args(declared) for choice in _choices(each)]


def _wrong(request: object, name: str, wanted: str, refusal: type[RaftError]) -> RaftError:
    given, hint = getattr(request, name), None
    if isinstance(given, Lease):
        hint = "pass lease.id"
    elif isinstance(given, Range) and name == "keys":
        hint = "pass only the keys of the Range, without its options"
    elif isinstance(given, bytes) and name in ("key", "keys"):
        hint = "pass key.decode()"
    elif isinstance(given, str) and name in ("value", "expected", "operand"):
        hint = "pass text.encode() for a value"
    shown = f"a {type(given).__name__}" if isinstance(given, msgspec.Struct) else reprlib.repr(given)
    return refusal(f"{type(request).__name__}: {name} must be {wanted}, not {shown}", hint=hint)
