"""A real Redis behind a port of the simulated network, whose outages and delays take virtual time."""

import _socket
import asyncio
from contextlib import suppress

import hiredis

from raftkit_redis import kv_scripts, scripts

PORT = 6379
SCRIPTS = {
    each.name: each
    for module in (scripts, kv_scripts)
    for each in vars(module).values()
    if isinstance(each, scripts.Script)
}


class Backend:
    """A connection to the real server. It blocks, so no virtual time passes."""

    def __init__(self, port):
        self._socket = _socket.socket()  # socket.socket is simulated
        self._socket.settimeout(60)
        self._socket.connect(("127.0.0.1", port))
        self.close = self._socket.close

    def call(self, *words):
        """Return the encoded reply."""
        self._socket.sendall(hiredis.pack_command(words))
        parser = hiredis.Reader(notEnoughData=...)
        reply = b""
        while parser.gets() is ...:
            part = self._socket.recv(65536)
            assert part, "Redis has ended"
            parser.feed(part)
            reply += part
        return reply


class Front:
    """A command that has arrived runs even if its client has gone meanwhile, as in a server that was stopped."""

    def __init__(self, server):
        self._server = server
        self._state = "up"
        self._hears = asyncio.Event()
        self._connections = set()
        self.delays = {}
        """By the name of a script: for how many seconds its next request, and then its reply, is held up."""

    async def __aenter__(self):
        await self._listen()
        return self

    async def __aexit__(self, *_):
        await self._hang_up()

    async def go_through(self, *phases):
        """A phase is ``silent``, ``loading``, ``down`` or ``hanging up``, with its seconds. The last one is a proxy
        without a server."""
        for state, seconds in phases:
            self._state = state
            self._hears.clear() if state == "silent" else self._hears.set()
            if is_restarted := state in ("down", "hanging up"):
                await self._hang_up()
                self._server.kill()
                self._server.start()
            if state == "hanging up":
                await self._listen()
            await asyncio.sleep(seconds)
            if is_restarted and not self._listener.is_serving():
                await self._listen()
        self._state = "up"
        self._hears.set()

    async def _listen(self):
        backend = Backend(self._server.port)
        for script in SCRIPTS.values():  # so that a late EVALSHA has an effect
            backend.call("SCRIPT", "LOAD", script.source)
        backend.close()
        self._hears.set()
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", PORT)

    async def _hang_up(self):
        self._listener.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader, writer):
        task = asyncio.ensure_future(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(lambda _: (self._connections.discard(task), writer.close()))

    async def _serve(self, reader, writer):
        backend = Backend(self._server.port)
        parser = hiredis.Reader()
        try:
            with suppress(ConnectionError):
                while self._state != "hanging up" and (data := await reader.read(65536)):
                    parser.feed(data)
                    while words := parser.gets():
                        reply = await self._answer(backend, words)
                        if not writer.is_closing():
                            writer.write(reply)
        finally:
            backend.close()

    async def _answer(self, backend, words):
        name = next((name for name, script in SCRIPTS.items() if script.sha.encode() in words[:2]), None)
        before, after = self.delays.pop(name, (0, 0))
        await asyncio.sleep(before)
        await self._hears.wait()
        if self._state == "loading" and words[0] == b"EVALSHA":
            return b"-LOADING Redis is loading the dataset in memory\r\n"
        reply = backend.call(*words)
        if self._state == "loading":
            reply = reply.replace(b"\nloading:0", b"\nloading:1")
        await asyncio.sleep(after)
        return reply
