"""Announcements over HTTP: ``POST /raft/v1/{group}/announce``, the only peer request that is open to non-members.

With TLS, both sides need a certificate of the cluster's CA with the URI ``raftkit:node:ID``. The host name is not
checked, because a seed's name stands for many nodes, and is called at each of its IP addresses.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp import web
from aiohttp.abc import AbstractResolver, ResolveResult

from raftkit_core.admin.certificates import uri_ids
from raftkit_core.errors import (
    AccessDenied,
    BadRequest,
    ErrorInfo,
    Overloaded,
    RaftError,
    Unreachable,
    from_info,
    to_info,
)
from raftkit_core.network.interface import RaftService
from raftkit_core.types.autopilot import Announcement, AnnounceResponse
from raftkit_http.client.exchange import reason_of
from raftkit_http.protocol.frames import abort
from raftkit_http.protocol.printable import quoted
from raftkit_http.protocol.settings import Address
from raftkit_http.server.access import audit_log

ANNOUNCEMENT_BYTES_MAX = 32 * 1024
ANNOUNCEMENT_READ_TIMEOUT = 5.0
ANNOUNCEMENT_HANDLER_TIMEOUT = 60.0
AUDITED_KEPT = 256
"""Number of outcomes that are remembered, so that a node that repeats its announcement is logged only once."""
MEDIA_TYPE = "application/msgpack"

_BAD_ANNOUNCEMENT_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError)


class AnnouncementReceiver:
    """Receives announcements. ``certificate_of`` returns a request's client certificate; it is None without TLS."""

    def __init__(
        self,
        find_service: Callable[[str], RaftService | None],
        certificate_of: Callable[[web.Request], Mapping[str, Any] | None] | None,
    ) -> None:
        self._find_service = find_service
        self._certificate_of = certificate_of
        self._audited: dict[tuple[str | None, str], None] = {}
        self._running: dict[asyncio.Task[AnnounceResponse], str] = {}
        """The announcements that are being answered, each with its group."""

    async def stop(self, group: str) -> None:
        """Refuse the announcements to ``group`` that are still being answered."""
        if ending := [task for task, served in self._running.items() if served == group and task.cancel()]:
            await asyncio.wait(ending)

    async def handle(self, request: web.Request) -> web.Response:
        try:
            response = await self._receive(request)
        except RaftError as error:
            if isinstance(error, AccessDenied | BadRequest | Overloaded):
                self._audit(request, f"refused: {error.code}")
            statuses = {AccessDenied: 403, BadRequest: 400, Overloaded: 429}
            return _response(to_info(error), statuses.get(type(error), 503))
        return _response(response, 200)

    async def _receive(self, request: web.Request) -> AnnounceResponse:
        # A web page can send neither this media type nor a request without Origin.
        if "Origin" in request.headers or request.content_type != MEDIA_TYPE:
            raise AccessDenied("announcements come from nodes")
        certified = None if self._certificate_of is None else uri_ids(self._certificate_of(request))
        if certified is not None and not certified:
            raise AccessDenied("announcing needs a certificate with the URI raftkit:node:ID")
        try:
            async with asyncio.timeout(ANNOUNCEMENT_READ_TIMEOUT):
                announcement = msgspec.msgpack.decode(await _read(request.content), type=Announcement)
        except (*_BAD_ANNOUNCEMENT_ERRORS, TimeoutError, OSError, aiohttp.ClientError):
            raise BadRequest("this is not an announcement") from None
        if certified is not None and announcement.node_id not in certified:
            named = ", ".join(sorted(certified))
            raise AccessDenied(f"the certificate is that of {named}, not of {quoted(announcement.node_id)}")
        service = self._find_service(request.match_info["group"])
        if service is None:
            raise Unreachable(f"group {quoted(request.match_info['group'])} is not served here", reason="no_group")
        response = await self._answer(service, announcement)
        if announcement.intent != "probe" or response.refusal is not None:
            outcome = "received" if response.refusal is None else f"refused: {response.refusal}"
            self._audit(request, f"{announcement.intent} of {announcement.node_id}, {outcome}")
        return response

    async def _answer(self, service: RaftService, announcement: Announcement) -> AnnounceResponse:
        task = asyncio.Task(service.announce(announcement))
        self._running[task] = service.group
        try:
            await asyncio.wait([task], timeout=ANNOUNCEMENT_HANDLER_TIMEOUT)
        finally:
            del self._running[task]
            if task.cancel():
                await asyncio.wait([task])
        if task.cancelled():
            raise Unreachable("the node is stopping, or did not answer in time")
        return task.result()

    def _audit(self, request: web.Request, text: str) -> None:
        if (request.remote, text) not in self._audited:
            audit_log.info("announcement from %s: %s", request.remote, text)
            self._audited[request.remote, text] = None
            if len(self._audited) > AUDITED_KEPT:
                del self._audited[next(iter(self._audited))]


def _response(message: object, status: int) -> web.Response:
    return web.Response(status=status, body=msgspec.msgpack.encode(message), content_type=MEDIA_TYPE)


async def _read(content: aiohttp.StreamReader) -> bytes:
    """Read a whole body. Raises: ValueError if it is too large."""
    body = b""
    while chunk := await content.read(ANNOUNCEMENT_BYTES_MAX):
        body += chunk
        if len(body) > ANNOUNCEMENT_BYTES_MAX:
            raise ValueError("the body is too large")
    return body


class SeedResolver:
    """Resolves seeds again each time, but with at most one lookup at a time for each. A lookup occupies a thread and
    cannot be cancelled, so a name server that does not answer would otherwise start ever more threads."""

    def __init__(self, resolver: Callable[[], AbstractResolver]) -> None:
        self._resolver = resolver
        self._lookups: dict[Address, asyncio.Task[list[ResolveResult]]] = {}

    async def resolve(self, seed: Address) -> list[str]:
        """Return a URL for each IP address of ``seed``. Raises: Unreachable."""
        lookup = self._lookups.get(seed)
        if lookup is None:
            lookup = asyncio.Task(self._resolver().resolve(seed.host, seed.port, socket.AF_UNSPEC))
            lookup.add_done_callback(lambda done: self._ended(seed))
            self._lookups[seed] = lookup
        await asyncio.wait([lookup])
        if lookup.cancelled():
            raise Unreachable("the HTTP transport is closed")
        try:
            return sorted({Address(each["host"], seed.port, seed.scheme).url for each in lookup.result()})
        except (OSError, UnicodeError) as error:
            raise Unreachable(f"{seed.host} cannot be resolved: {getattr(error, 'strerror', None) or error}") from error

    def _ended(self, seed: Address) -> None:
        lookup = self._lookups.pop(seed)
        if not lookup.cancelled():
            lookup.exception()  # mark as retrieved, in case every caller has gone

    async def close(self) -> None:
        if lookups := [lookup for lookup in self._lookups.values() if lookup.cancel()]:
            await asyncio.wait(lookups)


class CertifiedResponse(aiohttp.ClientResponse):
    """A response that keeps the server's certificate. aiohttp releases the connection as soon as a short body has
    arrived.

    If no response comes, the connection is aborted. aiohttp would close it gracefully, so the unsent bytes of a stalled
    upload would keep its socket open.
    """

    certificate: Mapping[str, Any] | None = None
    _own_transport: asyncio.Transport | None = None

    async def start(self, connection: aiohttp.connector.Connection) -> aiohttp.ClientResponse:
        if (transport := connection.transport) is not None:
            self._own_transport = transport
            self.certificate = transport.get_extra_info("peercert")
        try:
            return await super().start(connection)
        except BaseException:
            self.abort()
            raise

    def abort(self) -> None:
        """Close the connection at once, even if aiohttp has released it."""
        if self._own_transport is not None:
            abort(self._own_transport)


async def send_announcement(
    session: aiohttp.ClientSession,
    address: Address,
    announcement: Announcement,
    timeout: float,
    tls: ssl.SSLContext | None,
) -> AnnounceResponse:
    """Send ``announcement`` with a session whose response class is :class:`CertifiedResponse`. Raises: Unreachable;
    AccessDenied; the receiver's error."""
    try:
        async with (
            asyncio.timeout(timeout),
            session.post(
                f"{address.url}/raft/v1/{quote(announcement.group, safe='')}/announce",
                data=msgspec.msgpack.encode(announcement),
                headers={"Content-Type": MEDIA_TYPE, "Accept-Encoding": "identity"},
                ssl=True if tls is None else tls,
                allow_redirects=False,
            ) as response,
        ):
            assert isinstance(response, CertifiedResponse), "the session makes such responses"
            try:
                body = await _read(response.content)
            finally:  # nothing would wait for the graceful end of TLS, and a command's event loop ends before it
                response.abort()
    except (aiohttp.ClientError, OSError, ValueError) as error:
        text = f"cannot reach {address.url}: {reason_of(error)}"
        if tls is None and isinstance(error, aiohttp.ServerDisconnectedError):
            raise Unreachable(f"{text}, as it does if that node has TLS", reason="no_tls") from error
        raise Unreachable(text, reason="certificate" if isinstance(error, aiohttp.ClientSSLError) else None) from error
    certified = None if tls is None else uri_ids(response.certificate)
    if certified is not None and not certified:
        raise AccessDenied(f"the certificate at {address.url} has no URI raftkit:node:ID")
    with suppress(*_BAD_ANNOUNCEMENT_ERRORS):
        if response.status != 200:
            raise from_info(msgspec.msgpack.decode(body, type=ErrorInfo))
        decoded = msgspec.msgpack.decode(body, type=AnnounceResponse)
        if certified is not None and decoded.node_id not in certified:
            raise AccessDenied(f"the certificate at {address.url} is not that of {quoted(decoded.node_id)}")
        return decoded
    raise Unreachable(
        f"{address.url} takes no announcements (HTTP status {response.status}):"
        " it is starting, or is not a peer address"
    )
