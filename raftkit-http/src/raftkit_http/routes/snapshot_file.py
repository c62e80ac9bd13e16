"""``GET /v1/snapshot``: downloads the node's current snapshot in raftkit's snapshot file format, for
``raftkit snapshot save``."""

import asyncio
from contextlib import aclosing

from aiohttp import web

from raftkit_core.errors import NotFound
from raftkit_http.api.middleware import Call
from raftkit_http.api.sending import wants_body
from raftkit_http.routes.declare import Routes

CLIENT_READ_TIMEOUT = 60.0
"""Seconds in which a client must read a chunk."""
BUILD_WAIT_SECONDS = 50.0
"""Clients and proxies commonly give up after 60 s without a response."""

route = Routes()


@route(
    "GET",
    "/v1/snapshot",
    "backup",
    "The bytes of this node's snapshot",
    long_lived=True,
    query=("outvoted",),
    media="application/octet-stream",
    about="The container raftkit-snapshot/1, with its sha256 in Raftkit-Snapshot-Sha256. 404 before there is one."
    " It waits for the snapshot of the last POST: 504 after 50 s, and 500 once if that has failed."
    " A node whose state a majority has found wrong gives it only with outvoted=true.",
)
async def get_snapshot(call: Call) -> web.StreamResponse:
    """Stream the snapshot. Its digest is sent in a header, so that the client can check that the stream is complete."""
    call.require_slot()
    if call.api.closing:
        raise call.api.stop_error()
    await call.api._requested_snapshot.wait(BUILD_WAIT_SECONDS)
    call.node.check_gives_snapshot(even_if_outvoted=call.query.flag("outvoted"))
    source = await call.raft.get_snapshot()
    if source is None:
        raise NotFound(f"{call.raft.id} has no snapshot yet", hint="let it write one: raftkit snapshot create")
    try:
        meta = source.meta
        response = web.StreamResponse(
            headers={
                "Content-Type": "application/octet-stream",
                "Cache-Control": "no-store",
                "X-Content-Type-Options": "nosniff",
                "Raftkit-Snapshot-Id": meta.snapshot_id,
                "Raftkit-Snapshot-Sha256": meta.sha256,
            }
        )
        response.content_length = meta.size_bytes
        await call.begin_stream(response)
        if wants_body(call.request):
            async with aclosing(source.open(0)) as chunks:  # type: ignore[type-var]
                async for chunk in chunks:
                    call.api.access.require_current(call.caller, "backup")
                    async with asyncio.timeout(CLIENT_READ_TIMEOUT):
                        await response.write(chunk)
        await response.write_eof()
        return response
    finally:
        await source.close()
