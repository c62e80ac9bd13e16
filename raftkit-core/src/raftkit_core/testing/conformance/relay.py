"""A TCP relay on loopback between the two transports of a case. It breaks, stalls and splits their connections."""

import asyncio
import socket
import struct
import sys
from contextlib import suppress

RECORDED_BYTES_MAX = 1024 * 1024


def reset(writer: asyncio.StreamWriter) -> None:
    """End a connection with a TCP reset, as a firewall or a restarted host does."""
    if not writer.is_closing():
        linger = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)
        with suppress(OSError):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    writer.transport.abort()


class Wire:
    """One relayed connection."""

    def __init__(self, caller: asyncio.StreamWriter, server: asyncio.StreamWriter) -> None:
        self.caller, self.server = caller, server
        self.sent = bytearray()
        """The first bytes that the caller has sent."""
        self.opening = b""
        """What the caller had sent when the server first answered."""
        self.carried = 0


class Relay:
    """Passes connections on to ``host`` and ``port``."""

    def __init__(self, host: str, port: int) -> None:
        self.host, self.port = host, port
        self.wires: list[Wire] = []
        self.splits = False
        """Whether data is passed on in pieces."""
        self.stalls_after: int | None = None
        """A connection that has carried so many bytes is not read any more, but stays open."""
        self.stalled = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def listen(self) -> int:
        """Returns the relay's own port."""
        self._server = await asyncio.start_server(self._accepted, self.host, 0)
        return int(self._server.sockets[0].getsockname()[1])

    def _accepted(self, reader: asyncio.StreamReader, caller: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.create_task(self._join(reader, caller)))
        self._tasks[-1].add_done_callback(lambda _: caller.transport.abort())

    async def _join(self, requests: asyncio.StreamReader, caller: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            responses, server = await asyncio.open_connection(self.host, self.port)
            self.wires.append(wire := Wire(caller, server))
            try:
                await asyncio.gather(self._pass(wire, requests, server), self._pass(wire, responses, caller))
            finally:
                server.transport.abort()

    async def _pass(self, wire: Wire, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while (data := await reader.read(65536)) and not writer.is_closing():
                if self._is_stalled(wire):
                    self.stalled += 1
                    await asyncio.Event().wait()
                wire.carried += len(data)
                if writer is wire.caller:
                    wire.opening = wire.opening or bytes(wire.sent)
                elif len(wire.sent) < RECORDED_BYTES_MAX:
                    wire.sent += data
                for piece in (data[:1], data[1:3], data[3:-1], data[3:][-1:]) if self.splits else (data,):
                    writer.write(piece)
                    await writer.drain()
                    await asyncio.sleep(0.001 if self.splits else 0)
        if not self._is_stalled(wire):
            writer.close()

    def _is_stalled(self, wire: Wire) -> bool:
        return self.stalls_after is not None and wire.carried >= self.stalls_after

    def descriptors(self) -> set[int]:
        """Return the relay's own file descriptors."""
        writers = [writer for wire in self.wires for writer in (wire.caller, wire.server)]
        return {each.fileno() for each in (*self._server.sockets, *(w.get_extra_info("socket") for w in writers))}

    def end(self, how: str) -> None:
        """End every connection by a ``reset``, a ``close``, or ``garbage`` and a close. Later ones do not stall."""
        self.stalls_after = None
        for writer in [writer for wire in self.wires for writer in (wire.caller, wire.server)]:
            if how == "reset":
                reset(writer)
            elif not writer.is_closing():
                writer.write(b"\xff" * 64 if how == "garbage" else b"")
                writer.close()

    async def close(self) -> None:
        self._server.close()
        self.end("reset")
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
