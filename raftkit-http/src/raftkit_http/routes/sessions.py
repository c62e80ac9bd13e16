"""``/v1/sessions``: open a client session, keep it alive, close it; list and evict sessions."""

import re
from typing import Any
from urllib.parse import unquote

from aiohttp import web

from raftkit_core.admin.status import SessionsStatus
from raftkit_core.errors import BadRequest
from raftkit_core.types.operations import (
    AcquireLock,
    CloseSession,
    Evict,
    Evicted,
    KeepSession,
    OpenSession,
    ReleaseLock,
    SessionClosed,
    SessionKept,
    SessionOpened,
)
from raftkit_core.types.session import MAX_HOST_CHARS, MAX_PID, Owner
from raftkit_http.api.decode import one_header
from raftkit_http.api.envelope import success
from raftkit_http.api.middleware import Call
from raftkit_http.protocol.printable import quoted
from raftkit_http.protocol.schema import (
    MAX_SAFE_INT,
    OWNER_HEADER,
    EvictedAnswer,
    EvictRequest,
    OpenSessionRequest,
    SessionAnswer,
    SessionClosedAnswer,
    SessionRequest,
)
from raftkit_http.routes import rights
from raftkit_http.routes.declare import Routes
from raftkit_http.routes.write import session_ref

SESSION_EXAMPLE = "00112233445566778899aabbccddeeff-42"

route = Routes()


@route(
    "POST",
    "/v1/sessions",
    "write",
    "Open a client session",
    body=OpenSessionRequest,
    example={"ttl_ms": 30_000},
    headers=(OWNER_HEADER,),
    answers={"session": SessionAnswer},
    about="Writes that name the session and a serial of their own happen once, however often they are sent.",
)
async def post_session(call: Call) -> web.Response:
    body = await call.json(OpenSessionRequest)
    opened: SessionOpened = await change(call, OpenSession(body.ttl_ms, body.nonce, _owner(call)))
    return success(call.request, "session", _answer(call, opened.session.token, opened.ttl_ms))


def _owner(call: Call) -> Owner:
    """Return the owner of a new session: the process named in the header ``Raftkit-Owner``, or else the client's
    address.

    Raises: BadRequest if the header is malformed.
    """
    text = one_header(call.request, OWNER_HEADER)
    if text is None:
        return Owner(call.host[:MAX_HOST_CHARS])
    found = re.fullmatch(r"([0-9]{1,10})@([!-~]*)", text)
    if found is None or int(found[1]) > MAX_PID or len(unquote(found[2])) > MAX_HOST_CHARS:
        raise BadRequest(f"{OWNER_HEADER} is PID@HOST, not {quoted(text)}")
    return Owner(unquote(found[2]), int(found[1]))


@route(
    "GET",
    "/v1/sessions",
    "read",
    "List open sessions",
    query=("after", "limit"),
    answers={"sessions": SessionsStatus},
    about="For display only: this node answers from what it has applied, even without a quorum.",
)
async def get_sessions(call: Call) -> web.Response:
    after = call.query.integer("after", minimum=0, maximum=MAX_SAFE_INT - 1) or 0
    call.require_response_budget()
    sessions = await rights.visible_sessions(call, after, call.query.limit())
    # Check again, because other unread responses may have reached the memory limit during the await.
    call.require_response_budget()
    return success(call.request, "sessions", sessions)


@route(
    "POST",
    "/v1/sessions/evict",
    "admin",
    "Evict a session",
    body=EvictRequest,
    example={"id": 42},
    answers={"session-evicted": EvictedAnswer},
    about="Keep-alives are refused from now on. The session keeps its locks until its time to live is over.",
)
async def post_evict(call: Call) -> web.Response:
    body = await call.json(EvictRequest)
    evicted: Evicted = await call.change(call.raft.call(Evict(body.id), timeout=call.remaining))
    return success(call.request, "session-evicted", EvictedAnswer(id=body.id, ttl_ms=evicted.ttl_ms))


@route(
    "POST",
    "/v1/sessions/keep-alive",
    "write",
    "Keep a session alive",
    body=SessionRequest,
    example={"session": SESSION_EXAMPLE},
    answers={"session": SessionAnswer},
)
async def post_keep_alive(call: Call) -> web.Response:
    return success(call.request, "session", await keep_alive(call, await call.json(SessionRequest)))


async def keep_alive(call: Call, body: SessionRequest) -> SessionAnswer:
    operation = await rights.admit_operation(call, KeepSession(session_ref(body.session)))
    kept: SessionKept = await call.raft.call(operation, timeout=call.remaining)
    return _answer(call, body.session, kept.ttl_ms)


@route(
    "POST",
    "/v1/sessions/close",
    "write",
    "Close a session",
    body=SessionRequest,
    example={"session": SESSION_EXAMPLE},
    answers={"session-closed": SessionClosedAnswer},
)
async def post_close(call: Call) -> web.Response:
    body = await call.json(SessionRequest)
    closed: SessionClosed = await change(call, CloseSession(session_ref(body.session)))
    return success(call.request, "session-closed", SessionClosedAnswer(existed=closed.existed))


async def change(call: Call, operation: OpenSession | CloseSession | AcquireLock | ReleaseLock) -> Any:
    """Run an operation that changes a session or its locks, if the caller's rights allow it."""
    admitted = await rights.admit_operation(call, operation)
    return await call.change(call.raft.call(admitted, timeout=call.remaining))


def _answer(call: Call, token: str, ttl_ms: int) -> SessionAnswer:
    return SessionAnswer(session=token, ttl_ms=ttl_ms, valid_ms=int(ttl_ms * (1 - call.raft.config.max_clock_drift)))
