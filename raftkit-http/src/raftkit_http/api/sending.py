"""Sends large responses, and refusals of requests whose body has not been read."""

from __future__ import annotations

from aiohttp import web

from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.decode import discard_body
from raftkit_http.api.disconnects import IgnoreDisconnect

PIECE_BYTES = 1024 * 1024
"""A large response is written in pieces of this size, and other asyncio tasks may run between two pieces."""


async def send_in_pieces(request: web.Request, response: web.StreamResponse, body: bytes) -> web.StreamResponse:
    """Send ``response`` with ``body``, as fast as the client reads. aiohttp does not send the returned response a
    second time."""
    sent = web.StreamResponse(status=response.status, headers=response.headers)
    sent.content_length = len(body)
    if response.keep_alive is False:
        sent.force_close()
    with IgnoreDisconnect():
        await sent.prepare(request)
        for start in range(0, len(body), PIECE_BYTES):
            await checkpoint()
            await sent.write(memoryview(body)[start : start + PIECE_BYTES])
        await sent.write_eof()
    return sent


async def refuse_body(request: web.Request, response: web.Response, limit_bytes: int) -> None:
    """Send ``response`` at once, then read and discard the body of the request."""
    with IgnoreDisconnect():
        await response.prepare(request)
        await response.write_eof()
    await discard_body(request, limit_bytes)
