"""A plugin's network, ``wire://HOST:PORT``: messages with a length before them, on TCP."""

import asyncio
from contextlib import asynccontextmanager

from raftkit_core import hookimpl
from raftkit_core.plugins.transport import MessageConnection, MessageTransport


class WireConnection(MessageConnection):
    def __init__(self, reader, writer):
        self._reader, self._writer = reader, writer

    async def send(self, message):
        self._writer.write(len(message).to_bytes(4, "big") + message)
        await self._writer.drain()

    async def receive(self, max_bytes):
        return await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4), "big"))

    async def close(self):
        self._writer.transport.abort()


class Wire(MessageTransport):
    async def dial(self, address):
        return WireConnection(*await asyncio.open_connection(address.host, address.port))

    @asynccontextmanager
    async def listen(self, address, accept):
        async def connected(reader, writer):
            await accept(WireConnection(reader, writer))

        async with await asyncio.start_server(connected, address.host, address.port):
            yield address.port


class WirePlugin:
    @hookimpl
    def raftkit_register_network(self, registry):
        registry.add("wire", Wire)
