"""``/v3/kv``: translates ranges, puts, deletions and transactions to commands of ``kv/1``, and their results back."""

from typing import Literal

from aiohttp import web
from msgspec.structs import astuple, replace

from raftkit_core.config import ReadPolicy
from raftkit_core.kv.queries import is_read_only
from raftkit_core.types.keys import (
    Compare,
    DeleteRange,
    DeleteResult,
    If,
    IfResult,
    KeyRange,
    Keys,
    PutRecord,
    PutResult,
    Range,
    RangeResult,
)
from raftkit_http.api.deferred import deferred, deferred_list
from raftkit_http.api.middleware import Call
from raftkit_http.api.result_size import most_result_bytes
from raftkit_http.etcd.compaction import require_applied, require_uncompacted
from raftkit_http.etcd.failures import Code, EtcdError, invalid, unsupported
from raftkit_http.etcd.requests import (
    Comparison,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    enum_value,
    read_request,
)
from raftkit_http.etcd.responses import Message, applied_revision, header, json_response, key_value, message
from raftkit_http.etcd.writing import write
from raftkit_http.protocol.schema import MAX_LIST_BYTES
from raftkit_http.routes import rights
from raftkit_http.routes.kv import confirm_position
from raftkit_http.routes.write import require_kv

MAX_RANGE_KEYS = 100_000
"""Maximum number of keys in the response to a range request."""
NO_END = b"\0"
"""The ``range_end`` that means "all keys from ``key`` on"."""

Result = RangeResult | PutResult | DeleteResult | IfResult
Field = Literal["value", "version", "create_revision", "revision", "lease"]

_IS_DESCENDING = {"NONE": False, "ASCEND": False, "DESCEND": True}
_SORT_TARGETS: dict[str, Field | Literal["key"]] = {
    "KEY": "key",
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "revision",
    "VALUE": "value",
}
_COMPARE_TARGETS: dict[str, Field] = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "revision",
    "VALUE": "value",
    "LEASE": "lease",
}
_OPERATOR_OF_ETCD: dict[str, Literal["==", ">", "<", "!="]] = {
    "EQUAL": "==",
    "GREATER": ">",
    "LESS": "<",
    "NOT_EQUAL": "!=",
}
_RESPONSE_FIELDS = {
    RangeResult: "response_range",
    PutResult: "response_put",
    DeleteResult: "response_delete_range",
    IfResult: "response_txn",
}


# --- handlers ---------------------------------------------------------------------------------------------------------


async def post_range(call: Call) -> web.Response:
    require_kv(call.raft)
    request = await read_request(call, RangeRequest)
    query = _range(request)
    rights.require_query(call, query)
    if request.serializable:
        call.node.check_has_state()
    else:
        await confirm_position(call, ReadPolicy.READ_INDEX)
    revision = request.revision if request.revision > 0 else None
    if revision is not None:
        require_applied(call, revision)
        require_uncompacted(call, revision)
    await call.reserve(min(most_result_bytes(query, call.raft.config), MAX_LIST_BYTES))
    result = await _read_whole(call, query, revision)
    call.require_response_budget()  # again, because many reads may have ended at the same moment
    # As in etcd, the header has the current revision, even if an earlier one was read.
    return _respond(call, result, result.revision if revision is None else applied_revision(call.raft))


async def post_put(call: Call) -> web.Response:
    return await _change(call, _put(await read_request(call, PutRequest, call.command_limit_bytes)))


async def post_delete_range(call: Call) -> web.Response:
    return await _change(call, _delete(await read_request(call, DeleteRangeRequest)))


async def post_txn(call: Call) -> web.Response:
    require_kv(call.raft)
    command = _if(await read_request(call, TxnRequest, call.command_limit_bytes))
    if not is_read_only(command):
        call.caller.require("write")
        return await _change(call, command)
    rights.require_query(call, command)
    await confirm_position(call, ReadPolicy.READ_INDEX)
    await call.reserve(most_result_bytes(command, call.raft.config))
    applied = applied_revision(call.raft)  # the machine's revision is lower if the last entries were not for it
    result: IfResult = await call.raft.read(command, ReadPolicy.STALE, timeout=call.remaining)
    return _respond(call, result, max(result.revision, applied))


async def _change(call: Call, command: PutRecord | DeleteRange | If) -> web.Response:
    await call.reserve(most_result_bytes(command, call.raft.config), is_write=True)
    result: Result = await write(call, command)
    return _respond(call, result, result.revision - 1)


async def _read_whole(call: Call, query: Range, revision: int | None) -> RangeResult:
    """Read all keys that ``query`` asks for. Raises: EtcdError if they are too many for one response. A shorter list
    would be a wrong result, because most clients do not look at ``more``."""
    bounded = replace(query, limit=min(query.limit or MAX_RANGE_KEYS, MAX_RANGE_KEYS), max_bytes=MAX_LIST_BYTES)
    result = await call.raft.kv_range(bounded, revision=revision, consistency=ReadPolicy.STALE, timeout=call.remaining)
    if result.more and len(result.records) != query.limit:
        raise EtcdError(
            Code.RESOURCE_EXHAUSTED,
            f"the range has more than {MAX_RANGE_KEYS} keys or {MAX_LIST_BYTES} bytes",
            hint="read it in pages, with limit",
        )
    return result


# --- requests to commands ---------------------------------------------------------------------------------------------


def keys_of(key: bytes, range_end: bytes) -> Keys:
    """One key, or the range from ``key`` to ``range_end``. The bounds of a range need not be UTF-8."""
    if key and range_end:
        return KeyRange(key, None if range_end == NO_END else range_end)
    return _key(key)


def _key(key: bytes) -> str:
    if not key:
        raise invalid("key is not provided")
    try:
        return key.decode()
    except UnicodeDecodeError:
        raise unsupported(
            "keys that are not UTF-8 after decoding their base64",
            "send keys and values in base64; write a binary key as text first, for example in hex",
        ) from None


def _range(request: RangeRequest) -> Range:
    return Range(
        keys_of(request.key, request.range_end),
        limit=request.limit if request.limit > 0 else None,
        sort_by=enum_value("sort_target", request.sort_target, _SORT_TARGETS),
        descending=enum_value("sort_order", request.sort_order, _IS_DESCENDING),
        keys_only=request.keys_only,
        count_only=request.count_only,
        min_revision=request.min_mod_revision,
        max_revision=request.max_mod_revision,
        min_create_revision=request.min_create_revision,
        max_create_revision=request.max_create_revision,
    )


def _put(request: PutRequest) -> PutRecord:
    key = _key(request.key)
    if request.ignore_value and request.value:
        raise invalid("value is provided")
    if request.ignore_lease and request.lease:
        raise invalid("lease is provided")
    return PutRecord(
        key,
        None if request.ignore_value else request.value,
        lease=None if request.ignore_lease else request.lease,
        previous=request.prev_kv,
    )


def _delete(request: DeleteRangeRequest) -> DeleteRange:
    return DeleteRange(keys_of(request.key, request.range_end), previous=request.prev_kv)


def _if(request: TxnRequest) -> If:
    return If(
        tuple(map(_compare, request.compare)),
        tuple(map(_operation, request.success)),
        tuple(map(_operation, request.failure)),
    )


def _compare(request: Comparison) -> Compare:
    field = enum_value("target", request.target, _COMPARE_TARGETS)
    operand = request.mod_revision if field == "revision" else getattr(request, field)
    operator = enum_value("result", request.result, _OPERATOR_OF_ETCD)
    return Compare(keys_of(request.key, request.range_end), field, operator, operand)


def _operation(operation: RequestOp) -> Range | PutRecord | DeleteRange | If:
    match [request for request in astuple(operation) if request is not None]:
        case [RangeRequest() as request]:
            if request.revision > 0:
                raise unsupported("reads at a revision within a transaction", "leave revision out")
            return _range(request)
        case [PutRequest() as request]:
            return _put(request)
        case [DeleteRangeRequest() as request]:
            return _delete(request)
        case [TxnRequest() as request]:
            return _if(request)
        case []:
            raise invalid("key not found")
    raise EtcdError(Code.INVALID_ARGUMENT, "an operation of the transaction has more than one request")


# --- results to responses ---------------------------------------------------------------------------------------------


def _respond(call: Call, result: Result, revision_before: int) -> web.Response:
    fields = _Translation(revision_before).fields(result)
    return json_response({"header": header(call.raft, max(result.revision, revision_before)), **fields})


class _Translation:
    """Translates the result of one request, which ran on the state of ``revision_before``."""

    def __init__(self, revision_before: int) -> None:
        self._seen = revision_before
        """The revision of the state after the operations so far. It advances with the first change, so that a watch
        that continues a read within a transaction does not miss the later changes of that transaction."""

    def fields(self, result: Result) -> Message:
        """The fields of the response to ``result``, except its header."""
        match result:
            case RangeResult():
                return message(kvs=deferred_list(result.records, key_value), more=result.more, count=result.count)
            case PutResult():
                self._seen = result.revision
                return message(prev_kv=deferred(result.previous, key_value))
            case DeleteResult():
                self._seen = result.revision if result.deleted else self._seen
                return message(deleted=result.deleted, prev_kvs=deferred_list(result.previous, key_value))
            case IfResult():
                responses = [self._operation(each) for each in result.results]
                return message(succeeded=result.succeeded, responses=responses)

    def _operation(self, result: Result) -> Message:
        """The response to one operation of a transaction. In etcd, a nested transaction has an empty header."""
        fields = self.fields(result)
        own_header = {} if isinstance(result, IfResult) else message(revision=self._seen)
        return {_RESPONSE_FIELDS[type(result)]: {"header": own_header, **fields}}
