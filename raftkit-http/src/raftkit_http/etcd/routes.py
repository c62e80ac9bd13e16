"""The routes of the gateway, with the role that each needs."""

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import hdrs, web
from msgspec.structs import replace

from raftkit_http.api.middleware import Call, Route
from raftkit_http.etcd import auth, cluster, compaction, keys, leases, watch
from raftkit_http.etcd.contact import require_leader_if_asked
from raftkit_http.etcd.failures import failure, unsupported
from raftkit_http.protocol.printable import quoted

PREFIXES = ("/v3", "/v3beta")
"""etcd 3.4 serves its API below both."""

_route = partial(Route, failure=failure, secret_of=auth.secret_of, ignores_other_query=True)


def etcd_routes() -> list[Route]:
    """Return the routes, in the order in which requests are matched against them."""
    return [
        _route("GET", "/version", "open", "The version of the API", cluster.get_version, light=True),
        _route("GET", "/health", "open", "Can it serve now", cluster.get_health, any_host=True),
        *(
            replace(route, path=prefix + route.path, handler=partial(_serve, route.handler))
            for prefix in PREFIXES
            for route in _api_routes()
        ),
    ]


def _api_routes() -> list[Route]:
    return [
        _route("POST", "/kv/range", "read", "Read keys", keys.post_range),
        _route("POST", "/kv/put", "write", "Write a key", keys.post_put),
        _route("POST", "/kv/deleterange", "write", "Delete keys", keys.post_delete_range),
        _route("POST", "/kv/txn", "read", "Run a transaction; one that writes needs the role write", keys.post_txn),
        _route("POST", "/kv/compaction", "write", "Give up earlier revisions", compaction.post_compaction),
        _route("POST", "/watch", "read", "Watch keys", watch.post_watch, long_lived=True),
        _route("POST", "/lease/grant", "write", "Grant a lease", leases.post_grant),
        _route("POST", "/lease/keepalive", "write", "Renew a lease", leases.post_keep_alive),
        *(
            route
            for prefix in ("/lease", "/kv/lease")  # etcd has these three under both paths
            for route in (
                _route("POST", f"{prefix}/revoke", "write", "Revoke a lease", leases.post_revoke),
                _route("POST", f"{prefix}/timetolive", "read", "Describe a lease", leases.post_time_to_live),
                _route("POST", f"{prefix}/leases", "read", "List the leases", leases.post_leases),
            )
        ),
        _route("POST", "/cluster/member/list", "monitor", "List the members", cluster.post_member_list),
        _route("POST", "/maintenance/status", "monitor", "The status of this node", cluster.post_status),
        _route("POST", "/auth/authenticate", "open", "Check a token", auth.post_authenticate, small_body=True),
        _route("*", "/{tail:.*}", "open", "Everything else", _refuse, small_body=True),
    ]


async def _serve(handler: Callable[[Call], Awaitable[web.StreamResponse]], call: Call) -> web.StreamResponse:
    require_leader_if_asked(call)
    return await handler(call)


async def _refuse(call: Call) -> web.Response:
    request = call.request
    hint = (
        'see "Programs written for etcd" in the manual'
        if request.method == hdrs.METH_POST
        else "etcd's API takes only POST"
    )
    raise unsupported(quoted(f"{request.method} {request.path}"), hint)
