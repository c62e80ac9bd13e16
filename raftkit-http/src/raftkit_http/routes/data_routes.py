"""The routes for applications, each with its required role: writes, reads, sessions, locks, keys and watches."""

from __future__ import annotations

from raftkit_core.admin.status import SessionsStatus
from raftkit_http.api.middleware import Route
from raftkit_http.protocol import lock_schema as lock_schema
from raftkit_http.protocol import schema
from raftkit_http.protocol.schema import MSGPACK_TYPE
from raftkit_http.routes import kv, locks, sessions, watch, websocket, write

ONCE_HEADERS = ("Raftkit-Session", "Raftkit-Serial", "Raftkit-Acknowledged-Floor")
SESSION_EXAMPLE = "00112233445566778899aabbccddeeff-42"


def data_routes() -> list[Route]:
    # A key may contain slashes, so the route that ends in /cas must come before the route for a plain key.
    return [
        Route(
            "POST",
            "/v1/write",
            "write",
            "Write a command",
            write.post_write,
            body=schema.WriteRequest,
            example={"put": {"key": "greeting", "value": "hello"}},
            raw_body=MSGPACK_TYPE,
            headers=ONCE_HEADERS,
            answers={"write": schema.WriteAnswer},
            about="Exactly one of put, delete, cas, command and command_b64; in MessagePack the command as the"
            " machine's codec encodes it. After an error, `outcome` says whether it took effect.",
        ),
        Route(
            "POST",
            "/v1/transaction",
            "write",
            "Change several keys, all or none",
            kv.post_transaction,
            body=schema.TransactionRequest,
            example={"commands": [{"put": {"key": "done/17", "value": "ann"}}, {"delete": {"key": "open/17"}}]},
            headers=ONCE_HEADERS,
            answers={"transaction": schema.TransactionAnswer},
            about="Each command is one of put, delete and cas, each for another key. If a precondition fails, the"
            " answer is PRECONDITION_FAILED and no key changes. All changes have the same revision.",
        ),
        Route(
            "POST",
            "/v1/read",
            "read",
            "Read a key or a list, or ask the state machine",
            kv.post_read,
            body=schema.ReadRequest,
            example={"get": {"key": "greeting"}},
            answers={"kv-item": schema.KeyValueAnswer, "kv-list": schema.ListAnswer, "query": schema.QueryResult},
            about="Exactly one of get, list and query. Unlike in a path, any key can be asked for, whatever is in it."
            " `query` is for other state machines than kv, in the form that the machine defines.",
        ),
        Route(
            "POST",
            "/v1/sessions",
            "write",
            "Open a client session",
            sessions.post_session,
            body=schema.OpenSessionRequest,
            example={"ttl_ms": 30_000},
            headers=(schema.OWNER_HEADER,),
            answers={"session": schema.SessionAnswer},
            about="Writes that name the session and a serial of their own happen once, however often they are sent.",
        ),
        Route(
            "POST",
            "/v1/sessions/keep-alive",
            "write",
            "Keep a session alive",
            sessions.post_keep_alive,
            body=schema.SessionRequest,
            example={"session": SESSION_EXAMPLE},
            answers={"session": schema.SessionAnswer},
        ),
        Route(
            "POST",
            "/v1/sessions/close",
            "write",
            "Close a session",
            sessions.post_close,
            body=schema.SessionRequest,
            example={"session": SESSION_EXAMPLE},
            answers={"session-closed": schema.SessionClosedAnswer},
        ),
        Route(
            "GET",
            "/v1/sessions",
            "read",
            "List open sessions",
            sessions.get_sessions,
            query=("after", "limit"),
            answers={"sessions": SessionsStatus},
            about="For display only: this node answers from what it has applied, also without a quorum.",
        ),
        Route(
            "POST",
            "/v1/sessions/evict",
            "admin",
            "Evict a session",
            sessions.post_evict,
            body=schema.EvictRequest,
            example={"id": 42},
            answers={"session-evicted": schema.EvictedAnswer},
            about="Keep-alives are refused from now on. The session keeps its locks until its time to live is over.",
        ),
        Route(
            "POST",
            "/v1/places",
            "write",
            "Request a lock",
            locks.post_lock_request,
            body=lock_schema.EnterRequest,
            example={"session": SESSION_EXAMPLE, "serial": 1, "name": "lock/report"},
            answers={"place-entered": lock_schema.EnteredAnswer},
            about="Locks, elections and registries are made of lock requests (places). One lasts until it is"
            " released or its session ends. Clients use the names lock/NAME, semaphore/NAME, elect/NAME and"
            " register/NAME.",
        ),
        Route(
            "POST",
            "/v1/places/granted",
            "write",
            "Wait for lock requests to be granted",
            locks.post_granted,
            light=True,
            body=lock_schema.GrantedRequest,
            example={"session": SESSION_EXAMPLE, "wait_ms": 3000},
            answers={"places-granted": lock_schema.GrantedAnswer},
            about="Answers when the session has a lock request with a token above `after`, or after `wait_ms`. Let"
            " other systems refuse requests with a smaller token than they have seen.",
        ),
        Route(
            "POST",
            "/v1/places/leave",
            "write",
            "Release a lock, or stop waiting for it",
            locks.post_leave,
            body=lock_schema.LeaveRequest,
            example={"session": SESSION_EXAMPLE, "place": 1},
            answers={"place-left": lock_schema.PlaceLeftAnswer},
        ),
        Route(
            "GET",
            "/v1/places/{name:.+}",
            "read",
            "Holders of a lock, and the number of waiters",
            locks.get_line,
            light=True,
            query=("after", "wait_ms"),
            path_example="/v1/places/lock/report",
            answers={"line": lock_schema.LineAnswer},
            about="With `after`, a revision, and `wait_ms` it answers when the wait queue has changed since.",
        ),
        Route(
            "GET",
            "/v1/kv",
            "read",
            "List keys in order",
            kv.list_keys,
            query=("prefix", "limit", "after", "consistency"),
            answers={"kv-list": schema.ListAnswer},
            about="Ask again with `after` set to the last key while `more` is true. A watch from `revision` + 1 misses"
            " nothing that is not in the list.",
        ),
        Route(
            "POST",
            "/v1/kv/{key:.+}/cas",
            "write",
            "Set a key if it holds the expected value",
            kv.cas_key,
            body=schema.CasValueRequest,
            example={"expected": None, "value": "first"},
            path_example="/v1/kv/once/cas",
            answers={"write": schema.WriteAnswer},
            headers=ONCE_HEADERS,
            about="`expected` null: the key must not exist.",
        ),
        Route(
            "GET",
            "/v1/kv/{key:.+}",
            "read",
            "A key",
            kv.get_key,
            query=("consistency",),
            path_example="/v1/kv/greeting",
            answers={"kv": schema.KeyValueBody},
            about="The response's ETag is the key's revision.",
        ),
        Route(
            "PUT",
            "/v1/kv/{key:.+}",
            "write",
            "Set a key",
            kv.put_key,
            query=("if_revision",),
            body=schema.PutValueRequest,
            example={"value": "hello"},
            path_example="/v1/kv/greeting",
            raw_body="*/*",
            answers={"write": schema.WriteAnswer},
            headers=("If-Match", "If-None-Match", *ONCE_HEADERS),
            about='The body is the value as it is; with Content-Type application/json it is {"value": …}. For curl: a'
            " program writes by POST, because HTTP libraries silently repeat a PUT.",
        ),
        Route(
            "DELETE",
            "/v1/kv/{key:.+}",
            "write",
            "Delete a key",
            kv.delete_key,
            query=("if_revision",),
            path_example="/v1/kv/greeting",
            answers={"write": schema.WriteAnswer},
            headers=("If-Match", "If-None-Match", *ONCE_HEADERS),
        ),
        Route(
            "GET",
            "/v1/watch",
            "read",
            "Changes of keys, or of an answer, as server-sent events",
            watch.get_watch,
            query=("prefix", "from_revision", "query", "consistency"),
            long_lived=True,
            media="text/event-stream",
            headers=("Last-Event-ID",),
            about="Events put, delete, progress and end; `id` is a revision. Ends with COMPACTED when what comes next"
            " is no longer kept here: HTTP 410 if that is known at once, or an `end` event for who accepts"
            " text/event-stream. With `query` (JSON, as in POST /v1/read) there is an `answer` at first, and again each"
            " time it has changed. The events of a transaction share a revision; all but the last have `more` and no"
            " `id`.",
        ),
        Route(
            "GET",
            "/v1/ws",
            "read",
            "WebSocket for pipelining",
            websocket.get_socket,
            query=("version",),
            long_lived=True,
            media="application/octet-stream",
            status=101,
            about="Frames of MessagePack, as raftkit_http.Client sends them.",
        ),
    ]
