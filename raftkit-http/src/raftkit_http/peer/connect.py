"""The client side of a peer connection: an HTTP request that is upgraded to frames."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from urllib.parse import urlsplit

import aiohttp

from raftkit_core.admin.certificates import certified_ids
from raftkit_core.errors import NetworkError, Unreachable
from raftkit_core.network.calls import Connection, Link
from raftkit_core.network.wire import FrameError
from raftkit_http.client.exchange import reason_of
from raftkit_http.peer.heartbeats import TICKET_HEADER
from raftkit_http.protocol.certificates import PEER_HINTS
from raftkit_http.protocol.frames import UPGRADE_HEADERS, FrameProtocol

HELLO_ANSWER_BYTES_MAX = 64 * 1024
"""Maximum size of the peer's response to the hello, the first message, in which the nodes identify themselves. The
limit is small because the peer is not trusted before that response."""
DIALS_MAX = 16
PEER_PROBE_SECONDS = 0.02


class DialGate:
    """Limits the attempts of all groups to connect to one peer. Hundreds at once would all time out, and hundreds in
    each heartbeat interval would keep the processor busy while the peer is down."""

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._dials = asyncio.Semaphore(DIALS_MAX)
        self._failure: Unreachable | None = None
        self._probed_at = float("-inf")

    def refusal(self) -> Unreachable | None:
        """The error of the last attempt, if that failed and another group has just begun a new one."""
        now = asyncio.get_running_loop().time()
        if now - self._probed_at < PEER_PROBE_SECONDS:
            return self._failure
        self._probed_at = now
        return None

    @asynccontextmanager
    async def turn(self, timeout: float) -> AsyncIterator[None]:
        """Wait until few enough attempts are in progress. Raises: Unreachable."""
        try:
            async with asyncio.timeout(timeout):
                await self._dials.acquire()
        except TimeoutError:
            raise Unreachable(f"{DIALS_MAX} connections to {self._peer} are being opened already") from None
        try:
            yield
            self._failure = None
        except Unreachable as error:
            self._failure = error
            raise
        finally:
            self._dials.release()


class FrameLink(Link):
    """An outgoing connection to a peer, for either the control channel or the data channel. Received frames are
    delivered as soon as they are read."""

    def __init__(
        self, response: aiohttp.ClientResponse, connection: Connection, name: str, max_frame_bytes: int
    ) -> None:
        assert response.connection is not None, "the dial checked it"
        transport = response.connection.transport
        assert transport is not None, "the dial checked it"
        self._response = response
        self.ticket = response.headers.get(TICKET_HEADER)
        self._connection = connection
        self._name = name
        self._aborted = False
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._reason = "closed the connection"
        self._max_frame_bytes = max_frame_bytes
        self._frames = FrameProtocol(
            transport,
            transport.get_protocol(),
            max_frame_bytes=min(max_frame_bytes, HELLO_ANSWER_BYTES_MAX),
            received=connection.received_many,
            receiving=connection.receiving,
            broken=self._broken,
            lost=self._lost,
        )

    def send(self, frame: bytes, request_id: int) -> None:
        if request_id and self._frames.max_frame_bytes != self._max_frame_bytes:
            # Requests are sent only after the handshake has succeeded, so large responses are allowed from now on.
            self._frames.max_frame_bytes = self._max_frame_bytes
        self._frames.send(frame)

    def send_parts(self, head: bytes, body: bytes, request_id: int) -> None:
        self._frames.send(head, body)

    def abort(self) -> None:
        if not self._aborted:
            self._aborted = True
            self._frames.abort()
            self._response.close()

    @property
    def unsent_bytes(self) -> int:
        return self._frames.unsent_bytes if self._frames.is_full else 0

    @property
    def finished(self) -> bool:
        return self._ended.done()

    async def wait_closed(self) -> None:
        if not self._ended.done():
            await asyncio.wait([self._ended])

    def _broken(self, error: FrameError) -> None:
        self._reason = f"broke the connection: {error}"
        self._frames.abort()

    def _lost(self, error: Exception | None) -> None:
        if not self._ended.done():
            self._ended.set_result(None)
        self._response.close()
        if not self._aborted:
            self._aborted = True
            reason = self._reason if error is None else f"broke the connection: {error}"
            self._connection.lost(NetworkError(f"{self._name} {reason}"))


async def dial_frames(
    session: aiohttp.ClientSession,
    url: str,
    connection: Connection,
    name: str,
    *,
    max_frame_bytes: int,
    tls: ssl.SSLContext | None = None,
) -> FrameLink:
    """Open a connection to the peer ``name``. With ``tls``, the peer's certificate must contain ``name`` as its node
    id.

    Raises: Unreachable.
    """
    address = urlsplit(url)._replace(path="").geturl()
    try:
        response = await session.get(
            url,
            headers={**UPGRADE_HEADERS, "Accept-Encoding": "identity"},
            ssl=True if tls is None else tls,
            allow_redirects=False,
            read_until_eof=False,
        )
    except aiohttp.ClientSSLError as error:
        reason = reason_of(error)
        raise Unreachable(
            f"no TLS with {name} at {address}: {reason}",
            hint=PEER_HINTS.get(reason),
            reason="certificate" if reason in PEER_HINTS else None,
        ) from error
    except (aiohttp.ClientError, OSError) as error:
        # For a DNS error, show the error itself: the message of ``AllowedAddresses`` says more than ``reason_of``.
        is_name = isinstance(error, aiohttp.ClientConnectorDNSError)
        raise Unreachable(f"cannot connect to {name} at {address}: {error if is_name else reason_of(error)}") from error
    held = response.connection
    if (
        response.status != HTTPStatus.SWITCHING_PROTOCOLS
        or response.headers.get("Raftkit-Frames") != UPGRADE_HEADERS["Raftkit-Frames"]
        or held is None
        or held.transport is None
    ):
        response.close()
        raise Unreachable(
            f"{name} at {address} answered with HTTP status {response.status}",
            hint="is this the peer address of a node?",
        )
    known = certified_ids(held.transport.get_extra_info("peercert"))
    if tls is not None and name not in known:
        response.close()
        raise Unreachable(
            f"the certificate at {address} is that of {', '.join(sorted(known)) or 'no node'}, not of {name}",
            hint="check the addresses: raftkit member list",
        )
    return FrameLink(response, connection, name, max_frame_bytes)
