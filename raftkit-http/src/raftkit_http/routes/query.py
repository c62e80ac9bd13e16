"""Queries that clients send to state machines other than ``kv``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import BadCommand, BadRequest
from raftkit_core.types.kv import KV_MACHINE
from raftkit_http.api.middleware import Call
from raftkit_http.protocol.printable import clean
from raftkit_http.protocol.results import accepts_msgpack, result_fields
from raftkit_http.protocol.schema import QueryResult
from raftkit_http.routes import rights

if TYPE_CHECKING:
    from raftkit_core import Raft


def query_of(raft: Raft, data: Any) -> Any:
    """Convert JSON-like data to a query of the state machine. Raises: BadRequest."""
    machine = raft.machine
    if machine.query_type is None:
        hint = "use get or list" if machine.name == KV_MACHINE else "give its class a query_type"
        raise BadRequest(f"the state machine {machine.name} takes no queries from other processes", hint=hint)
    try:
        if (decode := getattr(machine.codec, "decode_query", None)) is not None:
            return decode(data)
        return msgspec.convert(data, machine.query_type, strict=True, str_keys=True)
    except BadCommand as error:
        raise BadRequest(clean(error.message), hint=error.hint) from error
    except msgspec.ValidationError as error:
        raise BadRequest(f"this is no query of {machine.name}: {clean(str(error))}") from error


async def ask(call: Call, query: Any, policy: ReadPolicy) -> QueryResult:
    """Run ``query`` on the state machine and return the data of the response. Raises: as ``Raft.read``."""
    rights.require_query(call, query)
    call.require_response_budget()
    if policy is ReadPolicy.STALE:
        call.raft.check_has_state(accept_removed=True)
    found = await call.raft.read(query, policy, timeout=call.remaining)
    return QueryResult(**result_fields(found, accepts_msgpack(call.request.headers)))
