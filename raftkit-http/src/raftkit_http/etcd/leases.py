"""``/v3/lease``: grants, renews, revokes and describes leases. etcd counts their time in whole seconds."""

from array import array

from aiohttp import web

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import LeaseNotFound
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, MAX_LEASE_TTL_MS, DeleteResult, Grant, Lease, Revoke
from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.deferred import deferred_list
from raftkit_http.api.middleware import Call
from raftkit_http.etcd.failures import Code, EtcdError, unsupported
from raftkit_http.etcd.requests import Empty, GrantRequest, LeaseRequest, read_request
from raftkit_http.etcd.responses import ETCD_HEADERS, header, json_response, message, stream_result
from raftkit_http.etcd.writing import write
from raftkit_http.protocol.schema import JSON_TYPE, MAX_LIST_BYTES
from raftkit_http.routes import rights
from raftkit_http.routes.kv import confirm_position
from raftkit_http.routes.write import require_kv

MIN_TTL_SECONDS = 2
"""A shorter time to live is raised to this one, as etcd does with its default settings."""
PAGE_LEASES = 1000


async def post_grant(call: Call) -> web.Response:
    request = await read_request(call, GrantRequest)
    if request.id:
        raise unsupported("lease ids that the client chooses", "leave ID out, and use the id in the response")
    ttl_ms = max(request.ttl, MIN_TTL_SECONDS) * 1000
    if ttl_ms > MAX_LEASE_TTL_MS:
        raise EtcdError(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
    lease: Lease = await write(call, Grant(ttl_ms))
    return json_response(message(header=header(call.raft), ID=lease.id, TTL=_granted_seconds(lease.ttl_ms)))


async def post_revoke(call: Call) -> web.Response:
    request = await read_request(call, LeaseRequest)
    result: DeleteResult = await write(call, Revoke(request.id))
    return json_response(message(header=header(call.raft, result.revision)))


async def post_keep_alive(call: Call) -> web.Response:
    """Renew a lease. The response is a stream of one document, which has no ``TTL`` if the lease does not exist."""
    require_kv(call.raft)
    request = await read_request(call, LeaseRequest)
    try:
        await rights.require_lease(call, request.id)
        ttl = _granted_seconds((await call.raft.lease_keep_alive(request.id, timeout=call.remaining)).ttl_ms)
    except LeaseNotFound:
        ttl = 0
    body = stream_result(message(header=header(call.raft), ID=request.id, TTL=ttl))
    return web.Response(body=body, headers=ETCD_HEADERS, content_type=JSON_TYPE)


async def post_time_to_live(call: Call) -> web.Response:
    """Describe a lease. ``TTL`` is -1 if it does not exist."""
    require_kv(call.raft)
    request = await read_request(call, LeaseRequest)
    await call.reserve(MAX_BYTES_AT_ONCE if request.keys else 0)
    try:
        status = await rights.visible_lease(call, request.id, keys=request.keys)
    except LeaseNotFound:
        return json_response(message(header=header(call.raft), ID=request.id, TTL=-1))
    return json_response(
        message(
            header=header(call.raft),
            ID=status.id,
            TTL=status.remaining_ms // 1000,
            grantedTTL=_granted_seconds(status.ttl_ms),
            keys=deferred_list(status.keys, str.encode),
        )
    )


async def post_leases(call: Call) -> web.Response:
    require_kv(call.raft)
    await read_request(call, Empty)
    ids = array("q")
    await confirm_position(call, ReadPolicy.READ_INDEX)
    await call.reserve(MAX_LIST_BYTES)
    after = 0
    while page := await rights.visible_leases(call, after, PAGE_LEASES):
        ids.extend(lease.id for lease in page)
        await checkpoint()
        after = page[-1].id
    leases = deferred_list(ids, lambda id_: message(ID=id_), len(ids) * ids.itemsize)
    return json_response(message(header=header(call.raft), leases=leases))


def _granted_seconds(ttl_ms: int) -> int:
    """A lease of the native API may be shorter than a second. It is reported as 1, because 0 means "expired"."""
    return max(ttl_ms // 1000, 1)
