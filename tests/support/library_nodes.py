"""Nodes in this process and a proxy that breaks connections, for the tests of the client library."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
from counting import Counter
from in_folders import InFolders

from raftkit_core.testing.ports import free_urls
from raftkit_http import Client

LOCAL = "127.0.0.1"
COUNTER = f"import:{Counter.__module__}:Counter"
encode = msgspec.msgpack.encode


@asynccontextmanager
async def cluster(folder: Path, count: int = 1, machine: str = COUNTER, **options: Any) -> AsyncIterator[InFolders]:
    async with InFolders(folder, count, urls=free_urls(count), state_machine=machine, **options) as nodes:
        await nodes.start_all()
        await nodes.initialize()
        yield nodes


async def counted(nodes: InFolders, value: int) -> None:
    raft = nodes.rafts["n1"]
    await raft.wait(10).metrics(lambda _: raft.machine.value >= value, f"a total of {value}")


class Proxy:
    """A TCP proxy in front of a node. It can drop the node's responses, break connections, or stop forwarding."""

    def __init__(self, target: str) -> None:
        self._host, _, port = target.removeprefix("http://").partition(":")
        self._port = int(port)
        self.url = ""
        self.swallow_answers = False
        self.frozen = asyncio.Event()
        self.frozen.set()
        self.hold = 0
        """The responses of this many connections, the first ones, are held back for ever."""
        self.connections = 0
        self.swallowed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._pumps: set[asyncio.Future[None]] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.connections += 1
        number = self.connections
        up_reader, up_writer = await asyncio.open_connection(self._host, self._port)
        try:
            ways = [self._pump(reader, up_writer, False, number), self._pump(up_reader, writer, True, number)]
            pumps = [asyncio.ensure_future(way) for way in ways]
            self._pumps.update(pumps)
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for pump in pumps:
                    pump.cancel()
                await asyncio.gather(*pumps, return_exceptions=True)
                self._pumps.difference_update(pumps)
        finally:
            writer.close()
            up_writer.close()
            self._tasks.discard(task)

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_answer: bool, number: int
    ) -> None:
        while data := await reader.read(65536):
            await self.frozen.wait()
            if is_answer and number <= self.hold:
                await asyncio.Event().wait()
            if is_answer and self.swallow_answers:
                self.swallowed.set()
                return  # drops the response and closes the connection
            writer.write(data)
            await writer.drain()

    async def close(self) -> None:
        for pump in list(self._pumps):
            pump.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


@asynccontextmanager
async def proxy(target: str) -> AsyncIterator[Proxy]:
    made = Proxy(target)
    server = await asyncio.start_server(made.serve, LOCAL, 0)
    made.url = f"http://{LOCAL}:{server.sockets[0].getsockname()[1]}"
    try:
        yield made
    finally:
        server.close()
        await made.close()
        await server.wait_closed()


def connection_of(client: Client) -> Any:
    """The only connection for frames that ``client`` has opened."""
    [pipeline] = client._data()._pipelines.values()
    assert pipeline._connection is not None
    return pipeline._connection
