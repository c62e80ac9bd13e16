"""Downloads a snapshot or an export from a node. A snapshot is checked against the digest that the node sent."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack, aclosing, suppress
from tempfile import TemporaryFile

import aiohttp
import msgspec

from raftkit_core.errors import Diverged, NetworkError, StorageCorrupt
from raftkit_http.client.endpoints import Endpoints
from raftkit_http.client.exchange import (
    CONNECT_SECONDS,
    Answer,
    Lost,
    Outgoing,
    answer_of,
    authenticated,
    exchange,
    not_sent,
    retire_connections,
)
from raftkit_http.client.retry import Attempt

SNAPSHOT_ROUTE = "/v1/snapshot"
DOWNLOAD_CHUNK_BYTES = 256 * 1024
SPOOLED_BYTES = 64 * 1024
DOWNLOAD_READ_TIMEOUT = 60.0


async def download(
    http: Callable[[], aiohttp.ClientSession],
    endpoints: Endpoints,
    only: str | None,
    timeout: float,
    path: str = SNAPSHOT_ROUTE,
) -> AsyncGenerator[bytes]:
    """Download from ``only``, or else from any node. A node must be reached within ``timeout`` seconds.

    Raises: the node's error; Unreachable; NetworkError and StorageCorrupt for a stream that breaks off or has another
    digest.
    """

    async def send(endpoint: str, left: float, attempt_timeout: float) -> Answer[aiohttp.ClientResponse]:
        # A node checks its whole snapshot before it responds, so only a probe can tell it from a silent one in time.
        probe = Outgoing(method="GET", path="/v1/members")
        await exchange(http(), endpoint, probe, msgspec.Raw, left, attempt_timeout)
        answer = await _begin(http(), endpoint, path)
        if only is not None and isinstance(answer.error, Diverged):
            raise answer.error  # only another node can help
        return answer

    async with await Attempt(endpoints, timeout, only=only).run(send) as response:
        async for chunk in _checked(
            response, str(response.url.origin()), "snapshot" if path.startswith(SNAPSHOT_ROUTE) else "export"
        ):
            yield chunk


async def spooled(chunks: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Read ``chunks`` into a nameless temporary file, and then yield them. A node cannot tell a slow reader from one
    that has stopped, because the sockets' buffers hide its progress. What finds no room is passed on as it arrives."""
    async with aclosing(chunks):
        unwritten = b""
        with ExitStack() as stack:
            spool = None
            with suppress(OSError):
                spool = stack.enter_context(TemporaryFile(buffering=0))
            if spool is not None:
                async for unwritten in chunks:
                    with suppress(OSError):
                        unwritten = unwritten[spool.write(unwritten) :]
                    if unwritten:
                        break
                spool.seek(0)
                while chunk := spool.read(SPOOLED_BYTES):
                    yield chunk
        yield unwritten
        async for chunk in chunks:
            yield chunk


async def _begin(session: aiohttp.ClientSession, endpoint: str, path: str) -> Answer[aiohttp.ClientResponse]:
    """Return the response whose body is the download, or the node's error. Raises: NotSent, Lost."""
    limits = aiohttp.ClientTimeout(total=None, connect=CONNECT_SECONDS, sock_read=DOWNLOAD_READ_TIMEOUT)
    try:
        async with asyncio.timeout(DOWNLOAD_READ_TIMEOUT):
            response = await session.get(
                endpoint + path, allow_redirects=False, timeout=limits, **authenticated(session, endpoint, {})
            )
            if response.status == 200:
                return Answer(response, None)
            retire_connections(session, endpoint)
            async with response:
                refusal = (await answer_of(response, msgspec.Raw)).error
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        retire_connections(session, endpoint)
        raise not_sent(error) from error
    if refusal is None:
        raise Lost(f"HTTP {response.status}")
    return Answer(None, refusal)


async def _checked(response: aiohttp.ClientResponse, endpoint: str, what: str) -> AsyncGenerator[bytes]:
    digest = hashlib.sha256()
    size = 0
    try:
        async for chunk in response.content.iter_chunked(DOWNLOAD_CHUNK_BYTES):
            digest.update(chunk)
            size += len(chunk)
            yield chunk
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        raise NetworkError(
            f"the {what} of {endpoint} broke off after {size} bytes: {error}",
            hint="try again; a node also drops a reader that pauses, so write to a file first",
            outcome="not_applied",
        ) from error
    promised = response.headers.get("Raftkit-Snapshot-Sha256")
    if what == "snapshot" and digest.hexdigest() != promised:
        raise StorageCorrupt(
            f"the {size} bytes from {endpoint} do not have the sha256 it announced", subject="snapshot", verb="read"
        )
