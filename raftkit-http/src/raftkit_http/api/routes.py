"""The table of routes: what the client API serves, and how each route is described in ``/openapi.json``."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

import msgspec
from aiohttp import hdrs, web

from raftkit_core.errors import BadRequest, NotFound
from raftkit_core.network.client import MembershipResult, NodeStatus
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_http.access import Access
from raftkit_http.api import (
    cluster,
    health,
    kv,
    overview,
    place_schema,
    places,
    schema,
    sessions,
    snapshot_file,
    socket,
    ui,
    watch,
    write,
)
from raftkit_http.api.envelope import failure, success
from raftkit_http.api.groups import GroupApis
from raftkit_http.api.guard import ApiLimits, Call, ClientApi, Route
from raftkit_http.api.openapi import document, path_of
from raftkit_http.api.schema import JSON_TYPE, MSGPACK_TYPE, IndexAnswer, RouteAnswer
from raftkit_http.printable import quoted

if TYPE_CHECKING:
    from raftkit_core.raft import Raft
    from raftkit_http.server import HttpServer


EVERYTHING_ELSE = "/{tail:.*}"
ONCE_HEADERS = ("Raftkit-Session", "Raftkit-Serial", "Raftkit-Acknowledged-Floor")
SESSION_EXAMPLE = "00112233445566778899aabbccddeeff-42"


def routes() -> list[Route]:
    """Every route, in matching order."""
    return [
        Route("GET", "/v1", "open", "This list", get_index, answers={"index": schema.IndexAnswer}),
        *_data_routes(),
        *_cluster_routes(),
        Route("GET", "/ui", "open", "The cluster as a page", ui.get_ui, light=True, media="text/html"),
        Route(
            "GET",
            "/livez",
            "open",
            "Is the node alive",
            health.get_livez,
            any_host=True,
            answers={"health": schema.HealthAnswer},
            about="200 while the node runs; 500 when it has stopped for good, and restarting it may help.",
        ),
        Route(
            "GET",
            "/readyz",
            "open",
            "Can it serve now",
            health.get_readyz,
            any_host=True,
            answers={"health": schema.HealthAnswer},
            about="200 if a request sent here now can be served: a leader is known and was heard lately. Else 503.",
        ),
        Route(
            "GET",
            "/metrics",
            "read",
            "Prometheus metrics",
            health.get_metrics,
            light=True,
            any_host=True,
            media="text/plain",
            about="Each comes with its meaning.",
        ),
        Route(
            "GET",
            "/openapi.json",
            "open",
            "This API as OpenAPI 3.1",
            get_openapi,
            light=True,
            media=JSON_TYPE,
            about="This document.",
        ),
    ]


def _data_routes() -> list[Route]:
    # A key may contain slashes, so the path that ends in /cas stands before that of the key alone.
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
            " machine's codec encodes it. What becomes of it is in `outcome` of an error.",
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
            "POST",
            "/v1/places",
            "write",
            "Enter the line of a name",
            places.post_place,
            body=place_schema.EnterRequest,
            example={"session": SESSION_EXAMPLE, "serial": 1, "name": "lock/report"},
            answers={"place-entered": place_schema.EnteredAnswer},
            about="Locks, elections and registries are made of places. A session holds a place until it leaves it or"
            " ends. Clients call the lines lock/NAME, semaphore/NAME, elect/NAME and register/NAME.",
        ),
        Route(
            "POST",
            "/v1/places/granted",
            "write",
            "Wait for places to be granted",
            places.post_granted,
            light=True,
            body=place_schema.GrantedRequest,
            example={"session": SESSION_EXAMPLE, "wait_ms": 3000},
            answers={"places-granted": place_schema.GrantedAnswer},
            about="Answers when the session has a place with a token above `after`, or after `wait_ms`. Let other"
            " systems refuse requests with a smaller token than they have seen.",
        ),
        Route(
            "POST",
            "/v1/places/leave",
            "write",
            "Leave a place",
            places.post_leave,
            body=place_schema.LeaveRequest,
            example={"session": SESSION_EXAMPLE, "place": 1},
            answers={"place-left": place_schema.PlaceLeftAnswer},
        ),
        Route(
            "GET",
            "/v1/places/{name:.+}",
            "read",
            "Who holds a name, and how many wait",
            places.get_line,
            light=True,
            query=("after", "wait_ms"),
            path_example="/v1/places/lock/report",
            answers={"line": place_schema.LineAnswer},
            about="With `after`, a revision, and `wait_ms` it answers when the line has changed since.",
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
            about="The answer's ETag is the key's revision.",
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
            socket.get_socket,
            long_lived=True,
            media="application/octet-stream",
            status=101,
            about="Frames of MessagePack, as raftkit_http.Client sends them.",
        ),
    ]


def _cluster_routes() -> list[Route]:
    return [
        Route(
            "GET",
            "/v1/status",
            "read",
            "This node about itself",
            cluster.get_status,
            light=True,
            query=("digest",),
            answers={"status": NodeStatus},
        ),
        Route(
            "GET",
            "/v1/cluster",
            "read",
            "Every member, as this node sees it, and what that means",
            overview.get_cluster,
            query=("events_after",),
            answers={"cluster": schema.ClusterAnswer},
        ),
        Route(
            "GET",
            "/v1/events",
            "read",
            "What happened to this node lately",
            overview.get_events,
            query=("after", "limit"),
            answers={"events": schema.EventsAnswer},
        ),
        Route(
            "GET",
            "/v1/members",
            "read",
            "Members",
            cluster.get_members,
            light=True,
            answers={"members": schema.MembersAnswer},
        ),
        Route(
            "GET",
            "/v1/leader",
            "read",
            "Who leads",
            cluster.get_leader,
            light=True,
            answers={"leader": schema.LeaderAnswer},
        ),
        Route(
            "POST",
            "/v1/initialize",
            "admin",
            "Make a new cluster",
            cluster.post_initialize,
            body=schema.InitializeRequest,
            example={"members": {"n1": {"peer": "http://127.0.0.1:7401"}}},
            answers={"initialize": schema.InitializeAnswer},
        ),
        Route(
            "POST",
            "/v1/members",
            "admin",
            "Add a learner",
            cluster.post_member,
            body=schema.AddLearnerRequest,
            example={"id": "n4", "node": {"peer": "http://127.0.0.1:7404"}},
            answers={"membership": MembershipResult},
        ),
        Route(
            "POST",
            "/v1/members/change",
            "admin",
            "Make exactly these the voters",
            cluster.post_change,
            body=schema.ChangeMembersRequest,
            example={"voters": ["n1", "n4"]},
            answers={"membership": MembershipResult},
        ),
        Route(
            "POST",
            "/v1/members/promote",
            "admin",
            "Make learners voters",
            cluster.post_promote,
            body=schema.PromoteRequest,
            example={"ids": ["n4"]},
            answers={"membership": MembershipResult},
        ),
        Route(
            "POST",
            "/v1/members/set",
            "admin",
            "Add what is missing and make exactly these the voters",
            cluster.post_set,
            body=schema.SetMembersRequest,
            example={"members": {"n1": {"peer": "http://127.0.0.1:7401"}, "n5": {"peer": "http://127.0.0.1:7405"}}},
            answers={"membership": MembershipResult},
            about="What is missing is added and catches up first; then the voters change. It can be repeated after a"
            " failure at any step.",
        ),
        Route(
            "POST",
            "/v1/members/move",
            "admin",
            "Give a member another address",
            cluster.post_move,
            body=schema.MoveMemberRequest,
            example={"id": "n1", "node": {"peer": "http://127.0.0.1:7401"}},
            answers={"membership": MembershipResult},
            about="The member is reached there from now on. It must be the same node, with the store it had.",
        ),
        Route(
            "POST",
            "/v1/members/remove",
            "admin",
            "Remove learners",
            cluster.post_remove,
            body=schema.RemoveMembersRequest,
            example={"ids": ["n4"]},
            answers={"membership": MembershipResult},
        ),
        Route(
            "DELETE",
            "/v1/members/{id}",
            "admin",
            "Remove a learner",
            cluster.delete_member,
            path_example="/v1/members/n4",
            answers={"membership": MembershipResult},
        ),
        Route(
            "POST",
            "/v1/leader/transfer",
            "admin",
            "Hand leadership over",
            cluster.post_transfer,
            body=schema.TransferRequest,
            example={},
            answers={"transfer": schema.TransferAnswer},
        ),
        Route(
            "POST",
            "/v1/snapshot",
            "admin",
            "Snapshot this node",
            cluster.post_snapshot,
            body=schema.EmptyRequest,
            example={},
            answers={"snapshot": schema.SnapshotAnswer},
        ),
        Route(
            "GET",
            "/v1/snapshot",
            "admin",
            "The bytes of this node's snapshot",
            snapshot_file.get_snapshot,
            long_lived=True,
            media="application/octet-stream",
            about="The container raftkit-snapshot/1, with its sha256 in Raftkit-Snapshot-Sha256. 404 before there is"
            " one.",
        ),
    ]


async def get_index(call: Call) -> web.Response:
    listed = [
        RouteAnswer(method=route.method, path=path_of(route), summary=route.summary, role=route.role)
        for route in routes()
    ]
    return success(call.request, "index", IndexAnswer(node=call.raft.id, routes=listed))


async def get_openapi(call: Call) -> web.Response:
    return web.Response(
        body=_openapi(),
        content_type=JSON_TYPE,
        charset="utf-8",
        headers={"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"},
    )


@cache
def _openapi() -> bytes:
    return msgspec.json.format(msgspec.json.encode(document(routes())), indent=1)


async def no_such_route(call: Call) -> web.Response:
    """Answer 405 if the path exists with another method, else 404."""
    allowed: set[str] = set()
    for resource in call.request.app.router.resources():
        if resource.canonical != "/{tail}":
            allowed |= (await resource.resolve(call.request))[1]
    if allowed:
        offered = ", ".join(sorted(allowed - {hdrs.METH_HEAD}))
        error = BadRequest(f"{quoted(call.request.method)} is not offered here", hint=f"use {offered}")
        response = failure(call.request, error, caller=call.caller, status=405)
        response.headers[hdrs.ALLOW] = offered
        return response
    raise NotFound(f"there is no {quoted(call.request.path)}", hint="GET /v1 lists what there is; /ui is the page")


def served_routes() -> list[Route]:
    """The routes, and one for all other paths."""
    return [*routes(), Route(method="*", path=EVERYTHING_ELSE, role="open", summary="", handler=no_such_route)]


def attach(
    server: HttpServer, raft: Raft, limits: ApiLimits | None = None, *, access: Access | None = None
) -> ClientApi:
    """Add the client API of ``raft`` to ``server``, which must not have started, and which closes the API at its
    end."""
    api = ClientApi(raft, limits, access)
    attach_groups(server).add(DEFAULT_GROUP, api)
    return api


def attach_groups(server: HttpServer) -> GroupApis:
    """As :func:`attach`, for the APIs of several groups, which are added later."""
    apis = GroupApis(served_routes())
    server.add_routes(apis.route_defs())
    server.on_close(apis.close)
    return apis
