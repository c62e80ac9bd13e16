"""What a durable write costs without Raft: aiohttp, TCP and the SQLite log in three processes.

The first process takes writes as a node does, by ``/v1/ws`` or ``/v1/write``. It sends what has gathered to the other
two, and answers when its own log and one of theirs have it. There are no terms, checks, limits or state machine.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import msgspec
from aiohttp import web

from raftkit_cli.event_loop import loop_factory
from raftkit_core.clock import SystemClock
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import NORMAL, Entry
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId
from raftkit_sqlite import SqliteLogStorage

from ..cluster import Worker

LEADER = LeaderId(1, "n1")


@asynccontextmanager
async def bare_relay() -> AsyncIterator[tuple[str, int]]:
    """Start the three processes; gives URL and process id of the first."""
    first, *others = map(str, free_ports(3))
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkit-bench-"))
        for ports in (others[:1], others[1:], [first, *others]):
            worker = await Worker.start(sys.executable, "-m", __name__, f"{folder}/{ports[0]}.db", *ports)
            stack.push_async_callback(worker.stop)
        yield f"http://127.0.0.1:{first}", worker.process.pid


class Log:
    """Writes what has gathered in one transaction, then calls ``flushed`` with the number of durable entries."""

    def __init__(self, storage: SqliteLogStorage, flushed: Callable[[int], None]) -> None:
        self._storage = storage
        self._flushed = flushed
        self._gathered: list[bytes] = []
        self._count = 0
        self._is_writing = False

    def append(self, payloads: list[bytes]) -> None:
        self._gathered += payloads
        if self._gathered and not self._is_writing:
            entries = [Entry(LogId(LEADER, at), 0, NORMAL, each) for at, each in enumerate(self._gathered, self._count)]
            self._gathered, self._count, self._is_writing = [], self._count + len(entries), True
            self._storage.write(LogBatch(entries=entries)).add_done_callback(self._written)

    def _written(self, write: asyncio.Future[None]) -> None:
        write.result()
        self._is_writing = False
        self._flushed(self._count)
        self.append([])


class Relay:
    def __init__(self, storage: SqliteLogStorage) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = Log(storage, partial(self._flushed, 0))
        self._peers: list[asyncio.StreamWriter] = []
        self._gathered: list[bytes] = []
        self._waiting: deque[asyncio.Future[int]] = deque()
        self._durable = [0, 0, 0]
        self._answered = 0

    async def replicate_to(self, number: int, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        self._peers.append(writer)
        while True:
            self._flushed(number, int.from_bytes(await reader.readexactly(8)))

    async def post(self, request: web.Request) -> web.Response:
        return web.Response(body=b"%d" % await self._write(await request.read()))

    async def socket(self, request: web.Request) -> web.WebSocketResponse:
        """For one write at a time."""
        socket = web.WebSocketResponse(compress=False)
        await socket.prepare(request)
        async for message in socket:
            frame_id, _, (_, [(_, _, payload)]) = msgspec.msgpack.decode(message.data)
            await socket.send_bytes(msgspec.msgpack.encode((frame_id, True, [(True, await self._write(payload))])))
        return socket

    def _write(self, payload: bytes) -> asyncio.Future[int]:
        if not self._gathered:
            self._loop.call_soon(self._send)
        self._gathered.append(payload)
        self._waiting.append(self._loop.create_future())
        return self._waiting[-1]

    def _send(self) -> None:
        payloads, self._gathered = self._gathered, []
        frame = msgspec.msgpack.encode(payloads)
        for peer in self._peers:
            peer.write(len(frame).to_bytes(4) + frame)
        self._log.append(payloads)

    def _flushed(self, number: int, count: int) -> None:
        self._durable[number] = count
        while self._answered < min(self._durable[0], max(self._durable[1:])):
            self._waiting.popleft().set_result(self._answered)
            self._answered += 1


async def _follow(storage: SqliteLogStorage, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    log = Log(storage, lambda count: writer.write(count.to_bytes(8)))
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            size = int.from_bytes(await reader.readexactly(4))
            log.append(msgspec.msgpack.decode(await reader.readexactly(size)))


async def _main(path: str, port: int, *peers: int) -> None:
    storage = SqliteLogStorage(path)
    await storage.open(AdapterContext("n1", clock=SystemClock()))
    if peers:
        relay, app = Relay(storage), web.Application()
        app.add_routes([web.post("/v1/write", relay.post), web.get("/v1/ws", relay.socket)])
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        serving = [relay.replicate_to(number, peer) for number, peer in enumerate(peers, 1)]
    else:
        serving = [(await asyncio.start_server(partial(_follow, storage), "127.0.0.1", port)).serve_forever()]
    print("{}", flush=True)
    await asyncio.gather(*serving)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory("auto")) as runner:
        runner.run(_main(sys.argv[1], *map(int, sys.argv[2:])))
