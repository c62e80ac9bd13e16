"""Keeps request bodies out of memory, unless a handler asks for them and a budget counts them.

The client API counts the bodies of its own routes. This module counts those that a plugin's handler reads whole, with
``request.read()`` or a method that builds on it, and discards what no handler has read.
"""

from __future__ import annotations

import asyncio
import copy
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from aiohttp import hdrs, web
from aiohttp.http_exceptions import HttpProcessingError

from raftkit_core.errors import Overloaded
from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.server.byte_budget import ByteBudget
from raftkit_http.server.disconnects import IgnoreDisconnect, release_frames

UNCOUNTED_BODY_BYTES = 16 * 1024
"""Bodies up to this size count towards no budget, because the number of requests and connections is limited."""
PLUGIN_BODIES_BYTES = 48 * 1024 * 1024
"""Maximum total size of the large bodies that plugins' handlers hold. Their routes may need no token, so they get only
a part of ``max_received_bytes``, and wait for it in a queue of their own."""
GROWING_BODIES_BYTES = 8 * 1024 * 1024
"""Up to this total, bodies of unknown size are counted as they arrive. Beyond it, each reserves the largest size."""
WAIT_SECONDS = 10.0
"""How long such a body waits for memory. It is half of the time in which the body must arrive."""
CHUNK_SHARE = 1 / 4
"""Makes other asyncio tasks run after about every four discarded chunks. It is the ``share`` for ``checkpoint``."""

_MALFORMED = (HttpProcessingError, web.RequestPayloadError)


def may_be_large(request: web.Request) -> bool:
    """Whether the request has an unread body that is large, or of unknown size."""
    return request.can_read_body and (request.content_length or sys.maxsize) > UNCOUNTED_BODY_BYTES


class PluginBodies:
    """Counts the large bodies that the handlers of one server read whole."""

    def __init__(self) -> None:
        self.api_budget: Callable[[], ByteBudget | None] = lambda: None
        """Returns the budget of the client API at this server, in which the bodies count too."""
        self._own = ByteBudget(PLUGIN_BODIES_BYTES, "being received for plugins")
        self._growing = ByteBudget(GROWING_BODIES_BYTES, "being received for plugins")

    @contextmanager
    def counting(self, request: web.Request) -> Iterator[web.Request]:
        """Yield the request for the handler. Within the block, its ``read()`` waits for memory.

        It is a copy, because aiohttp keeps ``request`` for as long as its connection is idle. So a large body stays in
        memory after the response only if the plugin keeps that copy, for example in a task.
        """
        body = request[_BODY] = _CountedBody(request.remote or "", self._own, self._growing, self.api_budget())
        request.__class__ = _CountedRequest  # aiohttp has no public way to choose the class
        copied = copy.copy(request)
        copied.__class__ = _KeepingRequest
        try:
            yield copied
        finally:
            body.release()


def note_counted(request: web.Request, size: int) -> None:
    """Record that the client API's budget already counts ``size`` bytes for the body of ``request``."""
    if (body := request.get(_BODY)) is not None:
        body.counted_by_api = size


class _CountedBody:
    """A body waits for the API's budget only while it has no part of it. Otherwise bodies would wait for each other."""

    def __init__(self, host: str, own: ByteBudget, growing: ByteBudget, api: ByteBudget | None) -> None:
        self.counted_by_api = 0
        self._host = host
        self._own, self._growing, self._api = own, growing, api
        self._held: Counter[ByteBudget] = Counter()
        self._data: bytes | None = None
        self._is_released = False

    async def read(self, request: web.Request) -> bytes:
        """Raises: HTTPRequestEntityTooLarge; HTTPServiceUnavailable if there is no memory for the body."""
        if self._data is not None:
            return self._data
        length, limit_bytes = request.content_length, request.client_max_size or sys.maxsize
        chunks: list[bytes] = []
        size = 0
        while True:
            known_bytes = max(size, length or 0)
            if known_bytes > limit_bytes:
                raise web.HTTPRequestEntityTooLarge(limit_bytes, known_bytes)
            if known_bytes > max(UNCOUNTED_BODY_BYTES, self.counted_by_api, *self._held.values()):
                await self._hold(known_bytes, limit_bytes if length is None else None)
            if not (chunk := await request.content.readany()):
                break
            chunks.append(chunk)
            size += len(chunk)
        for budget, held_bytes in self._held.items():
            self._held[budget] = min(size, held_bytes)
            budget.release(self._host, held_bytes - self._held[budget])
        self._data = b"".join(chunks)
        return self._data

    async def _hold(self, size: int, may_grow_to: int | None) -> None:
        """Count ``size`` bytes in all. A growing body that cannot have them at once waits for all it may need."""
        self._check_not_released()
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
        if may_grow_to is not None and self._growing.take(self._host, size - self._held[self._growing]):
            self._held[self._growing] = size
        else:
            size = may_grow_to or size
            await self._wait(self._own, size, deadline)
        if self._api is None:
            return
        if counted_bytes := self._held[self._api] + self.counted_by_api:
            self._api.occupy(self._host, size - counted_bytes)
            self._held[self._api] += size - counted_bytes
        else:
            await self._wait(self._api, size, deadline)

    async def _wait(self, budget: ByteBudget, size: int, deadline: float) -> None:
        try:
            if not budget.take_next(self._host, size):
                await budget.wait(self._host, size, max(deadline - asyncio.get_running_loop().time(), 0.0))
        except Overloaded as error:
            self._release_bytes()
            raise web.HTTPServiceUnavailable(text=f"{error.message}\n", headers={hdrs.RETRY_AFTER: "1"}) from None
        self._held[budget] += size
        self._check_not_released()

    def _check_not_released(self) -> None:
        if self._is_released:  # a task that outlives the handler
            self._release_bytes()
            raise web.HTTPBadRequest(text="the request has ended\n")

    def release(self) -> None:
        """Release the budgets. Middlewares can still read the body, until the task of the request ends."""
        self._is_released = True
        if self._data is not None and (task := asyncio.current_task()) is not None:
            task.add_done_callback(lambda _: setattr(self, "_data", None))
        self._release_bytes()

    def _release_bytes(self) -> None:
        while self._held:
            budget, size = self._held.popitem()
            budget.release(self._host, size)


_BODY = web.RequestKey("raftkit_body", _CountedBody)


class _CountedRequest(web.Request):
    async def read(self) -> bytes:
        return await self[_BODY].read(self)


class _KeepingRequest(_CountedRequest):
    async def read(self) -> bytes:
        if self._read_bytes is None:
            self._read_bytes = await super().read()
        return self._read_bytes


async def read_first(request: web.Request, seconds: float) -> web.Response | None:
    """Read the whole body for a handler that has no deadline for it. Returns the refusal, if there is one.

    A compressed body is refused, because its real size is unknown.
    """
    if request.headers.get(hdrs.CONTENT_ENCODING, "identity").lower() != "identity":
        return web.Response(status=415, text="compressed bodies are not accepted\n")
    try:
        async with asyncio.timeout(seconds):
            await request.read()
    except web.HTTPException as error:
        return web.Response(status=error.status, text=error.text, headers=error.headers)
    except TimeoutError:
        response = web.Response(status=408, text=f"the body did not arrive within {seconds:g} s\n")
    except (ConnectionError, *_MALFORMED) as error:
        release_frames(error)
        response = web.Response(status=400, text="the body broke off\n")
    else:
        return None
    response.force_close()
    return response


async def respond_and_discard(
    request: web.Request, response: web.Response, seconds: float, limit_bytes: int = sys.maxsize
) -> None:
    """Send ``response`` at once, then read and discard the rest of the body, for up to ``seconds`` and ``limit_bytes``.
    Many clients read the response only after they have sent everything, and would lose it if the connection were closed
    earlier."""
    size = 0
    with suppress(TimeoutError, *_MALFORMED), IgnoreDisconnect():
        await response.prepare(request)
        await response.write_eof()
        async with asyncio.timeout(seconds):
            # Asking for a certain size would enlarge aiohttp's buffer.
            while size <= limit_bytes and (piece_bytes := len(await request.content.readany())):
                size += piece_bytes
                await checkpoint(CHUNK_SHARE)
