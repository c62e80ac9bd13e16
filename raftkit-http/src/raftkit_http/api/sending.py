"""Sends large responses, and refusals of requests whose body has not been read."""

from collections.abc import Mapping
from contextlib import aclosing

from aiohttp import hdrs, web

from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.api.deferred import Encoding
from raftkit_http.server.bodies import respond_and_discard
from raftkit_http.server.disconnects import IgnoreDisconnect

SEND_PIECE_BYTES = 256 * 1024
"""A large response is written in pieces of this size, and other asyncio tasks may run between two pieces."""
DISCARD_SECONDS = 60.0
"""Seconds for discarding the rest of a body that was refused with 503, and that its client will send again."""


class DeferredResponse(web.Response):
    """A response whose body is encoded while it is sent."""

    def __init__(self, encoding: Encoding, status: int, headers: Mapping[str, str]) -> None:
        super().__init__(status=status, headers=headers)
        self.encoding = encoding


def response_of(encoding: Encoding, status: int, headers: Mapping[str, str]) -> web.Response:
    if encoding.is_large:
        return DeferredResponse(encoding, status, headers)
    return web.Response(body=encoding.at_once(), status=status, headers=headers)


async def send_in_pieces(
    request: web.Request, response: web.StreamResponse, body: bytes | Encoding
) -> web.StreamResponse:
    """Send ``response`` with ``body``, as fast as the client reads. aiohttp does not send the returned response a
    second time."""
    sent = web.StreamResponse(status=response.status, headers=response.headers)
    if isinstance(body, bytes):
        sent.content_length = len(body)
    if response.keep_alive is False:
        sent.force_close()
    with IgnoreDisconnect():
        await sent.prepare(request)
        if wants_body(request):
            await _write_body(sent, body)
        await sent.write_eof()
    return sent


def wants_body(request: web.Request) -> bool:
    """False for HEAD. aiohttp omits the body of a ``Response`` then, but sends all that is written to a stream."""
    return request.method != hdrs.METH_HEAD


async def _write_body(response: web.StreamResponse, body: bytes | Encoding) -> None:
    if isinstance(body, bytes):
        await checkpoint()
        await _write(response, body)
    else:
        async with aclosing(body.pieces()) as pieces:
            async for piece in pieces:
                await _write(response, piece)


async def _write(response: web.StreamResponse, data: bytes) -> None:
    for start in range(0, len(data), SEND_PIECE_BYTES):
        if start:
            await checkpoint()
        await response.write(memoryview(data)[start : start + SEND_PIECE_BYTES])


async def refuse_body(request: web.Request, response: web.Response, limit_bytes: int) -> None:
    """Send ``response`` at once, then read and discard the body of the request."""
    await respond_and_discard(request, response, DISCARD_SECONDS, limit_bytes)
