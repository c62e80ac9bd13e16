"""The request bodies of etcd's JSON API, which is the JSON form of protocol buffers.

In that form a field name is in snake_case or camelCase, an integer is a number or a string, an enum is a name or a
number, and bytes are base64, in which line breaks are ignored. A field that is absent or null has its zero value.
Unknown fields are ignored.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from raftkit_core import Config
from raftkit_core.errors import BadRequest, RequestTooLarge
from raftkit_http.api.decode import DEFAULT_CONFIG, decode_json
from raftkit_http.api.middleware import Call
from raftkit_http.etcd.failures import TOO_MANY_OPERATIONS, invalid
from raftkit_http.protocol.printable import clean, quoted

SMALL_REQUEST_BYTES = 16 * 1024
"""Size limit of a request that has no values. It is enough for two keys of the maximum size."""
MAX_FIELDS = 16_384
"""Maximum number of fields and list items in a request. The largest valid transaction has fewer."""

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
Enum = int | str

_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")
_NAME_CHARS = 24
"""Only this much of a field's name is read. Every known name is shorter."""
_BASE64_FIELDS = frozenset(("key", "range_end", "value"))


class Empty(msgspec.Struct, frozen=True):
    """A request without fields."""


class RangeRequest(msgspec.Struct, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    limit: Int64 = 0
    revision: Int64 = 0
    sort_order: Enum = 0
    sort_target: Enum = 0
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: Int64 = 0
    max_mod_revision: Int64 = 0
    min_create_revision: Int64 = 0
    max_create_revision: Int64 = 0


class PutRequest(msgspec.Struct, frozen=True):
    key: bytes = b""
    value: bytes = b""
    lease: Int64 = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRangeRequest(msgspec.Struct, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False


class Comparison(msgspec.Struct, frozen=True):
    result: Enum = 0
    target: Enum = 0
    key: bytes = b""
    range_end: bytes = b""
    version: Int64 = 0
    create_revision: Int64 = 0
    mod_revision: Int64 = 0
    value: bytes = b""
    lease: Int64 = 0


class RequestOp(msgspec.Struct, frozen=True):
    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


class TxnRequest(msgspec.Struct, frozen=True):
    compare: tuple[Comparison, ...] = ()
    success: tuple[RequestOp, ...] = ()
    failure: tuple[RequestOp, ...] = ()


class CompactionRequest(msgspec.Struct, frozen=True):
    revision: Int64 = 0


class GrantRequest(msgspec.Struct, frozen=True):
    ttl: Int64 = 0
    id: Int64 = 0


class LeaseRequest(msgspec.Struct, frozen=True):
    """A request about one lease. Only ``timetolive`` reads ``keys``."""

    id: Int64 = 0
    keys: bool = False


class WatchCreateRequest(msgspec.Struct, frozen=True):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: Int64 = 0
    progress_notify: bool = False
    filters: tuple[Enum, ...] = ()
    prev_kv: bool = False
    watch_id: Int64 = 0


class WatchRequest(msgspec.Struct, frozen=True):
    create_request: WatchCreateRequest | None = None


class AuthenticateRequest(msgspec.Struct, frozen=True):
    password: str = ""


async def read_request[T](call: Call, into: type[T], limit_bytes: int = SMALL_REQUEST_BYTES) -> T:
    """Read and decode the body. Raises: BadRequest, RequestTooLarge.

    As in etcd, the body may have any ``Content-Type``. Requests from web pages are refused by the check of ``Origin``.
    """
    return decode_request(await call.body(limit_bytes), into, call.raft.config)


def decode_request[T](body: bytes, into: type[T], config: Config = DEFAULT_CONFIG) -> T:
    """Decode ``body``; an empty one means ``{}``. Raises: BadRequest."""
    if body.count(b",") > MAX_FIELDS:  # base64 has no commas
        raise invalid(TOO_MANY_OPERATIONS)
    try:
        return msgspec.convert(_normalised(decode_json(body or b"{}", Any, config)), into, strict=False)
    except msgspec.ValidationError as error:
        raise BadRequest(f"the request is not valid: {clean(str(error))}") from error
    except BadRequest as error:
        hint = error.hint if isinstance(error, RequestTooLarge) else "send one JSON object in each HTTP request"
        raise BadRequest(error.message, hint=hint) from error


def _normalised(document: Any, field: str = "") -> Any:
    """Return ``document``, the value of ``field``, with field names in snake_case, and without null fields and line
    breaks in base64."""
    if field in _BASE64_FIELDS and isinstance(document, str):
        return document.replace("\n", "").replace("\r", "")
    if isinstance(document, list):
        return [_normalised(item) for item in document]
    if isinstance(document, dict):
        fields = ((_WORD_BOUNDARY.sub("_", name[:_NAME_CHARS]).lower(), value) for name, value in document.items())
        return {name: _normalised(value, name) for name, value in fields if value is not None}
    return document


def enum_value[T](field: str, given: Enum, values: Mapping[str, T]) -> T:
    """Look up an enum by its name, or by its number, which is its position in ``values``. Raises: BadRequest."""
    for number, (name, value) in enumerate(values.items()):
        if given in (name, number):
            return value
    raise BadRequest(f"{field} must be one of {', '.join(values)}, not {quoted(str(given))}")
