"""A client's direct connection to a node, written from the description in ``raftkit_http.routes.frames``."""

import asyncio
from contextlib import asynccontextmanager, suppress

from yarl import URL

HANDSHAKE = {
    "Connection": "Upgrade, Raftkit-Frames",
    "Raftkit-Frames": "1",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}


class DirectFraming:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def send(self, *frames):
        if self.writer.is_closing():  # uvloop would raise
            return
        self.writer.write(b"".join(len(frame).to_bytes(4) + frame for frame in frames))
        with suppress(ConnectionError):  # receive() reports it
            await self.writer.drain()

    async def receive(self):
        """The next response; None if the node has closed the connection."""
        try:
            return await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))
        except asyncio.IncompleteReadError, ConnectionError:
            return None


@asynccontextmanager
async def direct_connection(url, headers=None, tls=None, version=2):
    address = URL(url)
    reader, writer = await asyncio.open_connection(address.host, address.port, ssl=tls)
    try:
        lines = "".join(f"{name}: {value}\r\n" for name, value in (HANDSHAKE | (headers or {})).items())
        writer.write(f"GET /v1/ws?version={version} HTTP/1.1\r\nHost: {address.host}\r\n{lines}\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 101 "), head
        assert b"\r\nRaftkit-Frames: 1\r\n" in head
        yield DirectFraming(reader, writer)
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()
