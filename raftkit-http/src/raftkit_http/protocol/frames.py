"""Length-prefixed frames on a connection that began as HTTP.

A peer connection begins with an HTTP request that is answered by ``101``. After that both sides send frames, each after
its length as four bytes, big-endian. Frames are delivered as soon as they are read and written as soon as they are
sent, without a task, queue or timer for each. A WebSocket would be slower: it masks every byte that a client sends, and
aiohttp needs a task on each side.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from typing import cast

from raftkit_core.network.wire import FrameError

UPGRADE_HEADERS = {"Connection": "Upgrade", "Upgrade": "tcp", "Raftkit-Frames": "1"}
"""Headers of the upgrade request and of its response. The value ``tcp`` has no meaning here; it is used because aiohttp
upgrades only to protocol names that it knows."""
SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\n%b\r\n" % b"".join(
    f"{name}: {value}\r\n".encode() for name, value in UPGRADE_HEADERS.items()
)
DIRECT_HEADERS = {"Connection": "Upgrade, Raftkit-Frames", "Raftkit-Frames": "1"}
"""A client adds these to its WebSocket handshake to ask for frames instead. ``Connection`` names the other header, so
that a proxy such as nginx drops the offer. haproxy passes it on, and then tunnels the frames."""
LENGTH_BYTES = 4
_length = Struct(">I").unpack_from
FRAME_DEADLINE = 120.0
"""Seconds allowed from the first byte of a frame to the last, after which the connection is closed."""
PROGRESS_SECONDS = 0.25
READ_BYTES_MIN = 16 * 1024
READ_BYTES_MAX = 256 * 1024
"""The read buffer doubles whenever a read fills it, up to this size. It grows further only for a larger frame, and only
as that frame's bytes arrive: an announced length alone allocates nothing."""

GATHERED_BYTES_MAX = 64 * 1024
"""Outgoing frames that are collected for one combined write are written as soon as they reach this many bytes."""


class FrameProtocol(asyncio.BufferedProtocol):
    """Sends and receives frames on an upgraded connection. It takes the transport over from the protocol ``former``,
    which is still notified when the connection ends.

    It has four callbacks:

    - ``received`` gets the frames that arrived together. They are views of the read buffer, valid until it returns.
    - ``broken`` must end the connection. It is called if ``received`` raises FrameError, or if a frame is larger than
      ``max_frame_bytes``.
    - ``receiving`` is called every ``PROGRESS_SECONDS`` while the bytes of one frame keep arriving.
    - ``lost`` is called once, when the connection has ended.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        former: asyncio.BaseProtocol,
        *,
        max_frame_bytes: int,
        received: Callable[[list[memoryview]], None],
        broken: Callable[[FrameError], None],
        lost: Callable[[Exception | None], None],
        frame_seconds: float | None = None,
        receiving: Callable[[], None] | None = None,
    ) -> None:
        self._frame_seconds = frame_seconds or FRAME_DEADLINE
        self.transport = transport
        self._write = transport.write
        self._former = former
        self.max_frame_bytes = max_frame_bytes
        """The limit for received frames. May be changed between two frames."""
        self._received = received
        self._receiving = receiving
        self._progress_at = 0.0
        self._broken = broken
        self._lost = lost
        self._store = memoryview(bytearray(READ_BYTES_MIN))
        self._start = 0
        self._end = 0
        """The buffer from ``_start`` to ``_end`` contains an incomplete frame."""
        self._writable: asyncio.Future[None] | None = None
        self.is_full = False
        """Whether asyncio has asked to pause writing, because too many bytes wait in the transport's write buffer."""
        self._gathered: list[bytes] | None = None
        """Parts of outgoing frames that will be written together. While this is None, each frame is written at once."""
        self._gathered_bytes = 0
        self._frames_begun = 0
        self._partial: asyncio.TimerHandle | None = None
        self.is_over = False
        """The connection has ended: nothing is received or sent."""
        sock = transport.get_extra_info("socket")
        if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
            _probe_idle_connections(sock)
            _send_unpaced_within_one_machine(sock)
        transport.set_protocol(self)

    def send(self, frame: bytes, rest: bytes = b"") -> None:
        """Send one frame, which consists of ``frame`` followed by ``rest``. The caller must limit the number of unsent
        bytes.

        While the ``received`` callback handles several frames, the frames that it sends are collected and then written
        together.
        """
        if self.is_over:
            return
        size = len(frame) + len(rest)
        parts = (size.to_bytes(LENGTH_BYTES, "big"), frame, rest)
        if self._gathered is None:
            self._write(b"".join(parts))
            return
        self._gathered += parts
        self._gathered_bytes += size
        if self._gathered_bytes >= GATHERED_BYTES_MAX:
            self._flush()

    def _flush(self) -> None:
        """Write the gathered frames together."""
        if self._gathered:
            parts, self._gathered, self._gathered_bytes = self._gathered, [], 0
            self._write(b"".join(parts))

    def _deliver(self, frames: list[memoryview]) -> None:
        """Pass received frames to the callback, and write its responses together. Raises: FrameError."""
        if len(frames) == 1:
            self._received(frames)  # the response to a single frame is written at once
            return
        self._gathered = []
        try:
            self._received(frames)
        finally:
            if not self.is_over:
                self._flush()
            self._gathered = None

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes in the write buffer while asyncio has asked to pause writing; else 0."""
        return bytes_unsent(self.transport) if self.is_full else 0

    async def writable(self) -> None:
        """Wait until the write buffer has drained enough for asyncio to resume writing, or the connection ends."""
        if not self.is_over:
            if self._writable is None:
                self._writable = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._writable])

    def close(self) -> None:
        """End the connection after the write buffer has been sent."""
        self._flush()
        self.is_over = True
        self.transport.close()

    def abort(self) -> None:
        """End the connection at once."""
        self.is_over = True
        abort(self.transport)

    # --- called by the event loop -----------------------------------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._store[self._end :] if self._end else self._store

    def buffer_updated(self, nbytes: int) -> None:
        if self.is_over:
            self._start = self._end = 0
            return
        store = self._store
        end = self._end + nbytes
        filled = end == len(store)
        try:
            if end == nbytes and nbytes >= LENGTH_BYTES and not filled:
                (size,) = _length(store)
                if size == nbytes - LENGTH_BYTES and size <= self.max_frame_bytes:
                    self._received([store[LENGTH_BYTES:nbytes]])  # the common case: exactly one frame
                    return
            was_empty = self._start == self._end
            self._end = end
            frames = self._whole_frames()
            self._frames_begun += len(frames)
            if self._start != end and self._partial is None:
                self._watch_partial()
            if self._start != end:
                self._report_progress(is_new_frame=was_empty or bool(frames))
            if frames:
                self._deliver(frames)
        except FrameError as error:
            self._start = self._end = 0
            self._broken(error)
            return
        self._prepare_buffer(filled)

    def _report_progress(self, *, is_new_frame: bool) -> None:
        now = asyncio.get_running_loop().time()
        if is_new_frame or now >= self._progress_at:
            self._progress_at = now + PROGRESS_SECONDS
            if not is_new_frame and self._receiving is not None:
                self._receiving()

    def _whole_frames(self) -> list[memoryview]:
        """Take the complete frames from the buffer. Raises: FrameError."""
        store, start, end = self._store, self._start, self._end
        frames: list[memoryview] = []
        while end - start >= LENGTH_BYTES:
            (size,) = _length(store, start)
            if size > self.max_frame_bytes:
                raise FrameError(f"a frame of {size} bytes, at most {self.max_frame_bytes} belong here")
            after = start + LENGTH_BYTES + size
            if after > end:
                break
            frames.append(store[start + LENGTH_BYTES : after])
            start = after
        self._start = start
        return frames

    def _prepare_buffer(self, filled: bool) -> None:
        """Resize or compact the buffer for the next read. ``filled``: the last read filled it."""
        store = self._store
        rest = self._end - self._start
        capacity = len(store)
        if rest == capacity or (filled and capacity < READ_BYTES_MAX):
            capacity = min(2 * capacity, max(READ_BYTES_MAX, LENGTH_BYTES + self.max_frame_bytes))
        elif capacity > READ_BYTES_MAX and rest <= READ_BYTES_MAX // 2:
            capacity = READ_BYTES_MAX
        elif rest and not filled:
            return
        if capacity != len(store):
            self._store = memoryview(bytearray(capacity))
        if rest:
            self._store[:rest] = store[self._start : self._end]
        self._start, self._end = 0, rest

    def _watch_partial(self) -> None:
        """Start the timer that closes the connection if the incomplete frame has not arrived in time."""
        self._partial = asyncio.get_running_loop().call_later(
            self._frame_seconds, self._partial_due, self._frames_begun
        )

    def _partial_due(self, begun: int) -> None:
        self._partial = None
        if self.is_over or self._start == self._end:
            return
        if begun == self._frames_begun and self.transport.is_reading():
            self._broken(FrameError(f"a frame did not arrive within {self._frame_seconds:g} s"))
        else:
            self._watch_partial()

    def eof_received(self) -> bool:
        return False  # the transport closes itself

    def pause_writing(self) -> None:
        self.is_full = True
        cast(asyncio.Protocol, self._former).pause_writing()

    def resume_writing(self) -> None:
        self.is_full = False
        cast(asyncio.Protocol, self._former).resume_writing()
        self._wake_writer()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_over = True
        if self._partial is not None:
            self._partial.cancel()
            self._partial = None
        self._wake_writer()
        self._former.connection_lost(exc)
        self._lost(exc)
        # The callbacks refer to this object. Break the cycle, so that the connection's buffers are freed at once.
        self._received = self._broken = self._lost = _ignore
        self._receiving = None

    def _wake_writer(self) -> None:
        waiter, self._writable = self._writable, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


def _ignore(_: object) -> None:
    pass


def bytes_unsent(transport: asyncio.WriteTransport) -> int:
    """Bytes that were written and not sent. With TLS this includes the buffer of the underlying transport, which
    asyncio does not count."""
    if _is_detached(transport):
        return 0
    size = transport.get_write_buffer_size()
    below: asyncio.WriteTransport | None = getattr(getattr(transport, "_ssl_protocol", None), "_transport", None)
    return size if below is None else size + below.get_write_buffer_size()


def abort(transport: asyncio.WriteTransport) -> None:
    """Close the transport at once."""
    if not _is_detached(transport):
        transport.abort()


def resume_reading(transport: asyncio.ReadTransport) -> None:
    if not _is_detached(transport):
        transport.resume_reading()


def _is_detached(transport: asyncio.BaseTransport) -> bool:
    """Whether this is a TLS transport of asyncio that was closed twice, such as by both ends at once. Its methods then
    raise AttributeError, even before its protocol learns that the connection is lost."""
    return getattr(transport, "_ssl_protocol", transport) is None


def _probe_idle_connections(sock: socket.socket) -> None:
    """Enable TCP keep-alive, so that the system notices a peer that has vanished."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (("TCP_KEEPIDLE", 30), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


def _send_unpaced_within_one_machine(sock: socket.socket) -> None:
    """Switch off paced congestion control (BBR) if both ends are on one machine. BBR sets a timer for nearly every
    AppendEntries message of 64 KiB, which can cost more than sending the message."""
    if hasattr(socket, "TCP_CONGESTION"):
        with suppress(OSError):  # the connection has ended, or the system does not allow the option
            if sock.getsockname()[0] == sock.getpeername()[0]:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
