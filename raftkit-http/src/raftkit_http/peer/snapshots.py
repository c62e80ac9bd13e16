"""Sends and receives snapshots as streamed requests: ``PUT /raft/v1/{group}/snapshot/{id}?offset=``.

The sender first announces the snapshot on the data connection. The response contains the offset to start at and a
ticket, a random string that is valid for one PUT. The ticket proves that the PUT belongs to that announcement, and that
it is between the same two nodes.

The response to the PUT begins when all bytes have been read. While the snapshot is being installed it contains a
MessagePack nil every second, then one frame with the result. So the sender sees progress and needs no overall deadline.
"""

import asyncio
import logging
import secrets
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from weakref import WeakValueDictionary

import aiohttp
from aiohttp import web

from raftkit_core.errors import NetworkError, RaftError, to_info
from raftkit_core.network.calls import remote_error
from raftkit_core.network.interface import RaftService
from raftkit_core.network.wire import (
    FrameError,
    Kind,
    SnapshotOffer,
    decode_answer,
    decode_frame,
    encode_answer,
    encode_error,
    encode_frame,
)
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.messages import InstallSnapshotRequest, InstallSnapshotResponse
from raftkit_core.types.snapshot import SnapshotSource

logger = logging.getLogger("raftkit_http.snapshots")

TICKET_HEADER = "Raftkit-Ticket"
CHUNK_BYTES = 1024 * 1024
CHUNK_TIMEOUT = 20.0
"""Seconds that a receiver waits for more bytes. A sender that makes no progress times out before that."""
RATE_MIN = 16 * 1024
"""Minimum average rate in bytes per second, after the first ``CHUNK_TIMEOUT``. A slower stream is ended, because it
would block other snapshots."""
KEEPALIVE_INTERVAL = 1.0
ANSWER_BYTES_MAX = 64 * 1024
TICKETS_MAX = 64
TURNS_FOR_A_PEER = 4
"""Under a rate limit, this many transfers run to one address. So a slow or dead peer holds up only its own."""
STREAMS_MAX = 32
"""Under a rate limit, this many streams run in all. Each gets a chunk a second, and twice ``RATE_MIN`` or more."""
_ENCODED_NIL = b"\xc0"


class _Announced:
    """A snapshot that a peer has announced and may now upload with one PUT request."""

    def __init__(self, group: str, request: InstallSnapshotRequest, peer: PeerIdentity) -> None:
        self.group = group
        self.request = request
        self.peer = peer


class RateLimiter:
    """Limits the total rate of the snapshots that a node sends, so that appends are not delayed."""

    def __init__(self, bytes_per_second: int | None) -> None:
        self._rate = bytes_per_second
        self._free_at = 0.0
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()
        self._streams = asyncio.Semaphore(STREAMS_MAX if bytes_per_second else sys.maxsize)
        self.chunk_bytes = min(CHUNK_BYTES, (bytes_per_second or sys.maxsize) // STREAMS_MAX)

    def turn(self, peer: str) -> AbstractAsyncContextManager[None]:
        if self._rate is None:
            return nullcontext()
        return self._turns.setdefault(peer, asyncio.Semaphore(TURNS_FOR_A_PEER))

    @asynccontextmanager
    async def stream(self, progressed: Callable[[], None]) -> AsyncIterator[None]:
        """Wait for room among the streams. That counts as progress, because those ahead have their own timeouts."""
        timer: asyncio.TimerHandle

        def keep_alive() -> None:
            nonlocal timer
            progressed()
            timer = loop.call_later(KEEPALIVE_INTERVAL, keep_alive)

        loop = asyncio.get_running_loop()
        timer = loop.call_later(KEEPALIVE_INTERVAL, keep_alive)
        try:
            async with self._streams:
                timer.cancel()
                yield
        finally:
            timer.cancel()

    def delay(self, size: int, now: float) -> float:
        """Seconds to wait before ``size`` more bytes are sent."""
        if self._rate is None:
            return 0.0
        begins = max(now, self._free_at)
        self._free_at = begins + size / self._rate
        return begins - now


class SnapshotReceiver:
    """Receives snapshots: issues a one-time ticket when a peer announces a snapshot, and handles the PUT request that
    presents the ticket."""

    def __init__(
        self,
        find_service: Callable[[str], RaftService | None],
        admit: Callable[[web.Request, PeerIdentity, RaftService], None],
    ) -> None:
        self._find_service = find_service
        self._admit = admit
        self._announced: dict[str, _Announced] = {}
        self._running: dict[asyncio.Task[InstallSnapshotResponse], str] = {}

    def announce(self, group: str, request: InstallSnapshotRequest, peer: PeerIdentity) -> str:
        """Record that ``peer`` is about to send a snapshot, and return a ticket, a random string that authorises one
        PUT request. If there are too many unused tickets, the oldest one becomes invalid."""
        ticket = secrets.token_hex(16)
        self._announced[ticket] = _Announced(group, request, peer)
        while len(self._announced) > TICKETS_MAX:
            del self._announced[next(iter(self._announced))]
        return ticket

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Receive a snapshot."""
        announced = self._announced.pop(request.headers.get(TICKET_HEADER, ""), None)
        group = request.match_info["group"]
        if (
            announced is None
            or announced.group != group
            or announced.request.meta.snapshot_id != request.match_info["id"]
        ):
            return _refusal(403, "this snapshot was not announced")
        service = self._find_service(group)
        offset_text = request.query.get("offset", "")
        if service is None:
            return _refusal(404, f"group {group} is not served here")
        try:
            self._admit(request, announced.peer, service)
        except RaftError as error:
            return _refusal(403, error.message)
        if not (offset_text.isascii() and offset_text.isdigit() and len(offset_text) < 19):
            return _refusal(400, "offset must be a number of bytes")
        body = _Body(request.content, announced.request.meta.size_bytes, int(offset_text))
        install = asyncio.Task(
            service.install_snapshot(announced.request, body.offset, body.chunks(), announced.peer),
            name="install snapshot",
        )
        self._running[install] = group
        try:
            return await self._respond(request, body, install)
        finally:
            self._running.pop(install, None)
            if not install.done():
                install.cancel()
                await asyncio.wait([install])

    async def _respond(
        self, request: web.Request, body: _Body, install: asyncio.Task[InstallSnapshotResponse]
    ) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/msgpack"})
        response.force_close()
        connected = True
        while not install.done():
            before = body.position
            await asyncio.wait([install], timeout=KEEPALIVE_INTERVAL)
            is_slow = 0 < body.position - before < CHUNK_BYTES  # then buffers hide the progress from the sender
            if (body.is_read or is_slow) and connected and not install.done():
                connected = await _write(request, response, _ENCODED_NIL)
        if install.cancelled():
            raise web.HTTPServiceUnavailable(text="the node is stopping\n")
        error = install.exception()
        if error is None:
            frame = encode_frame(Kind.ANSWER, 0, 0, encode_answer(install.result()))
        else:
            if not isinstance(error, RaftError):
                logger.error("installing a snapshot failed", exc_info=error)
            frame = encode_frame(Kind.ERROR, 0, 0, encode_error(to_info(error), ANSWER_BYTES_MAX // 2))
        if connected:
            await _write(request, response, frame)
        return response

    async def stop(self, group: str) -> None:
        """Cancel the snapshot transfers that the Raft group ``group`` is receiving, and forget the announced ones."""
        self._announced = {key: held for key, held in self._announced.items() if held.group != group}
        tasks = [task for task, served in self._running.items() if served == group]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


class _Body:
    """The body of a PUT, with limits on its size and its rate."""

    def __init__(self, content: aiohttp.StreamReader, size: int, offset: int) -> None:
        self._content = content
        self._size = size
        self.offset = self.position = offset
        self.is_read = False

    async def chunks(self) -> AsyncIterator[bytes]:
        """Raises: NetworkError if the stream breaks off, stalls or is too long."""
        loop = asyncio.get_running_loop()
        seconds_left = CHUNK_TIMEOUT  # only waiting counts, not the time in which this node stores the bytes
        while True:
            asked_at = loop.time()
            try:
                async with asyncio.timeout(min(seconds_left, CHUNK_TIMEOUT)):
                    chunk = await self._content.read(CHUNK_BYTES)
            except TimeoutError:
                raise NetworkError("the snapshot stream stalled") from None
            except (aiohttp.ClientError, web.RequestPayloadError, OSError) as error:
                raise NetworkError(f"the snapshot stream broke: {type(error).__name__}") from error
            if not chunk:
                self.is_read = True
                return
            self.position += len(chunk)
            seconds_left += len(chunk) / RATE_MIN - (loop.time() - asked_at)
            if self.position > self._size:
                raise NetworkError(f"more than the {self._size} bytes of the snapshot were sent")
            yield chunk


async def _write(request: web.Request, response: web.StreamResponse, data: bytes) -> bool:
    """Write ``data`` and return whether the peer is still connected. A disconnect does not stop the installation."""
    try:
        async with asyncio.timeout(CHUNK_TIMEOUT):
            if not response.prepared:
                await response.prepare(request)
            await response.write(data)
    except OSError, aiohttp.ClientError, TimeoutError:
        return False
    return True


def _refusal(status: int, text: str) -> web.Response:
    response = web.Response(status=status, text=text + "\n")
    response.force_close()
    return response


async def send_snapshot(
    session: aiohttp.ClientSession,
    url: str,
    name: str,
    source: SnapshotSource,
    offer: SnapshotOffer,
    progressed: Callable[[], None],
    *,
    tls: ssl.SSLContext | None = None,
    limiter: RateLimiter | None = None,
) -> InstallSnapshotResponse:
    """Upload the snapshot ``source`` to the peer ``name``, from byte ``offer.offset`` on, and return the peer's
    response.

    Raises: NetworkError, RemoteError, and whatever ``source`` raises. The caller cancels it at its deadline.
    """
    failed: list[BaseException] = []
    loop = asyncio.get_running_loop()

    async def body() -> AsyncIterator[bytes]:
        try:
            chunks = source.open(offer.offset, CHUNK_BYTES if limiter is None else limiter.chunk_bytes)
            async with aclosing(chunks):  # type: ignore[type-var]
                async for chunk in chunks:
                    if limiter is not None and (seconds := limiter.delay(len(chunk), loop.time())) > 0:
                        await asyncio.sleep(seconds)
                    yield chunk
                    progressed()
        except Exception as error:
            failed.append(error)
            raise

    headers = {TICKET_HEADER: offer.ticket, "Content-Type": "application/octet-stream", "Accept-Encoding": "identity"}
    try:
        async with session.put(
            url,
            params={"offset": str(offer.offset)},
            data=body(),
            headers=headers,
            allow_redirects=False,
            ssl=True if tls is None else tls,
        ) as response:
            answer = await _read_response(response, name, progressed)
            if response.status != 200:
                text = answer[:200].decode("utf-8", "replace").strip()
                raise NetworkError(f"{name} refused the snapshot with HTTP status {response.status}: {text}")
    except (aiohttp.ClientError, OSError) as error:
        if failed:
            raise failed[0] from None
        raise NetworkError(f"the snapshot stream to {name} broke: {error}") from error
    if failed:
        raise failed[0]
    return _decoded(answer, name)


async def _read_response(response: aiohttp.ClientResponse, name: str, progressed: Callable[[], None]) -> bytes:
    answer = bytearray()
    async for data in response.content.iter_any():
        progressed()
        answer += data
        if answer and not answer.strip(_ENCODED_NIL):
            answer.clear()  # discard the nil bytes that the receiver sends as keep-alives
        if len(answer) > ANSWER_BYTES_MAX:
            raise NetworkError(f"{name} sent more than {ANSWER_BYTES_MAX} bytes in answer to a snapshot")
    return bytes(answer)


def _decoded(answer: bytes, name: str) -> InstallSnapshotResponse:
    try:
        frame = decode_frame(answer.lstrip(_ENCODED_NIL))
        if frame.kind == Kind.ERROR:
            raise remote_error(Kind.INSTALL_SNAPSHOT, name, frame.body)
        if frame.kind != Kind.ANSWER:
            raise FrameError(f"a frame of kind {frame.kind}")
        response: InstallSnapshotResponse = decode_answer(Kind.INSTALL_SNAPSHOT, frame.body)
    except FrameError as error:
        raise NetworkError(f"{name} answered a snapshot with garbage: {error}") from None
    return response
