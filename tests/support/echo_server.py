"""An HTTP server that echoes the request body, and helpers that send raw requests to it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from aiohttp import web

from raftkit_http.protocol.settings import Address
from raftkit_http.server.app import HttpServer

AMPLE = 40.0
"""A generous timeout, in seconds, for operations that are expected to finish."""

HEAD = b"POST /echo HTTP/1.1\r\nHost: x\r\nConnection: close\r\n"


async def echo(request: web.Request) -> web.Response:
    return web.Response(body=await request.read())


@asynccontextmanager
async def listening() -> AsyncIterator[HttpServer]:
    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.post("/echo", echo)])
    await server.start()
    try:
        yield server
    finally:
        await server.close()


async def exchange(server: HttpServer, *parts: bytes) -> bytes:
    """Send ``parts``, then return all bytes received until the server closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    try:
        for part in parts:
            writer.write(part)
        async with asyncio.timeout(AMPLE):
            return await reader.read()
    finally:
        writer.close()


async def opened(server: HttpServer, stack: AsyncExitStack) -> asyncio.StreamReader:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    stack.callback(writer.close)
    assert server.listener is not None
    seen = server.listener.connections + server.listener.dropped
    async with asyncio.timeout(AMPLE):
        while server.listener.connections + server.listener.dropped <= seen - 1:  # noqa: ASYNC110 (plain data)
            await asyncio.sleep(0)
    return reader
