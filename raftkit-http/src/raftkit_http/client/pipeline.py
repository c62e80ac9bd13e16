"""Pipelines writes and reads to one node over a WebSocket. Concurrent requests share a frame.

A request counts as sent once its frame has been passed to the socket. If it fails before that, the error is
``NotSent``, and another node may be asked; after that it is ``Lost``. The WebSocket is opened when it is needed, and
closed when it is idle. If a request gets no response and nothing else arrives either, the following requests use a new
WebSocket; earlier requests wait on the old WebSocket until their deadline.

The number of requests in flight is limited; this limit is called the window. Further requests are queued here. Only the
time after sending counts towards a node's timeout. That time is measured by counting the ticks of a periodic timer, not
by the clock, so that a busy client does not mistake its own delay for a silent node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import aiohttp
import msgspec
from aiohttp import WSMsgType

from raftkit_core.errors import ConfigError, Diverged, QuorumNotEnough, RequestTooLarge
from raftkit_core.types.session import SessionSerial
from raftkit_http.client.endpoints import WARM_SECONDS
from raftkit_http.client.exchange import (
    CONNECT_SECONDS,
    KEEPALIVE_SECONDS,
    MAX_ANSWER_BYTES,
    Answer,
    Lost,
    NotSent,
    Outgoing,
    Post,
    QueueTimeout,
    exchange,
    reason_of,
)
from raftkit_http.client.queue import KINDS, Deadlines, Kind, Pending, WaitingRequests
from raftkit_http.client.request_frames import PROBE_FRAME, PostItem, Reply, answers_of, decode_reply, encode_frame
from raftkit_http.protocol.schema import ALL_ANSWERED, ConsistencyName, KeyValueAnswer, WriteAnswer

T = TypeVar("T")

WINDOW = 1024
"""Maximum number of requests in flight to one node."""
WINDOW_MIN = 64
"""The initial limit on requests in flight. The limit grows towards :data:`WINDOW` as long as responses come within
:data:`QUICK_SECONDS`."""
QUICK_SECONDS = 1.0
WINDOW_BYTES = 2 * 1024 * 1024
"""Maximum total size of the requests in flight; a single frame may be larger. This limit and :data:`WINDOW` match what
a node queues for one WebSocket by default."""
MAX_FRAME_REQUESTS = 256
MAX_FRAME_BYTES = 240 * 1024
"""Maximum size of a frame's requests; a larger request is sent by POST. Every node accepts frames of 256 KiB."""
REQUEST_BYTES = 64
"""The allowance for encoding overhead that is added to the size of each request's command or key."""
POST_BYTES = 4096
"""The size that is assumed for a :class:`Post` when the size limits are checked. No such request is larger."""
IDLE_SECONDS = KEEPALIVE_SECONDS
"""Close a WebSocket after this many seconds without a request, because it costs the node memory and pings."""
HANDSHAKE_SECONDS = 1.0
"""If a WebSocket takes longer to open, check whether the node answers HTTP requests."""
ASKED_SECONDS = 0.5
PING_SECONDS = 5.0
TICK_SECONDS = 0.1
SILENCE_SECONDS = 0.9
"""Open a new connection if a request got no response and nothing else arrived for this long."""
CLOSE_SECONDS = 1.0
RECONNECT_SECONDS = 1.0
REFUSED_SECONDS = 30.0
"""Seconds for which POST is used after a node or proxy has refused a WebSocket, before a WebSocket is tried again."""


class NoUpgrade(NotSent):
    """The node answers, but allows no WebSocket: use POST."""


class Pipeline:
    """Writes to and reads from the node at ``endpoint``. The caller must close it."""

    def __init__(self, session: aiohttp.ClientSession, endpoint: str, path: str = "/v1/ws") -> None:
        self._session = session
        self._endpoint = endpoint
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._waiting = {kind: WaitingRequests() for kind in KINDS}
        self._deadlines = Deadlines(self._loop, self._late)
        self._connection: _Connection | None = None
        self._replaced: list[_Connection] = []
        """Earlier connections on which requests still wait for a response."""
        self._ticking: asyncio.TimerHandle | None = None
        self._idling: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._refused_until = float("-inf")
        self._reconnected_at = float("-inf")

    @staticmethod
    def takes(content: bytes) -> bool:
        """Whether a request with ``content`` fits into a frame."""
        return len(content) + REQUEST_BYTES <= MAX_FRAME_BYTES

    def write(
        self, command: bytes, once: SessionSerial | None, timeout: float, attempt_timeout: float
    ) -> Awaitable[Answer[WriteAnswer]]:
        """Send a write. Raises: NotSent, Lost. After NoUpgrade, a subclass of NotSent, the caller must use POST."""
        session, serial, floor = None, 0, 0
        if once is not None:
            session, serial, floor = once.session.token, once.serial, once.acknowledged_floor
        size = len(command) + REQUEST_BYTES
        return self._ask(
            Pending(self._loop, "writes", session, (serial, floor, command), size, timeout, attempt_timeout)
        )

    def read(
        self, key: str, consistency: ConsistencyName, timeout: float, attempt_timeout: float
    ) -> Awaitable[Answer[KeyValueAnswer]]:
        """Read a key. The response is ``RequestTooLarge`` if the values of all keys in the frame do not fit into one
        response.

        Raises: NotSent, Lost. After NoUpgrade, a subclass of NotSent, the caller must use POST.
        """
        size = len(key.encode()) + REQUEST_BYTES
        return self._ask(Pending(self._loop, "reads", consistency, key, size, timeout, attempt_timeout))

    def post(self, post: Post, into: type[T], timeout: float, attempt_timeout: float) -> Awaitable[Answer[T]]:
        """Send ``post`` over the WebSocket. Raises: NotSent, Lost. After NoUpgrade the caller must use HTTP instead."""
        return self._ask(Pending(self._loop, "posts", None, PostItem(post, into), POST_BYTES, timeout, attempt_timeout))

    async def _ask(self, pending: Pending) -> Answer[Any]:
        if self._is_closed:
            raise NotSent("the client is closed")
        if pending.started < self._refused_until:
            raise NoUpgrade("it takes no WebSocket")
        self._waiting[pending.kind].add(pending)
        self._send_waiting()
        self._deadlines.add(pending)
        try:
            answer = await pending.answer
            if answer.error is not None and isinstance(answer.error, QuorumNotEnough | Diverged):
                self._reconnect(self._loop.time())
            return answer
        finally:
            self._deadlines.remove(pending)
            pending.answer.cancel()  # so that an abandoned request is not sent
            for connection in self._replaced:
                connection.end_if_unused()

    def _reconnect(self, now: float) -> None:
        """Replace the connection, because its node has reported that it lacks a quorum or that its state has diverged.
        A load balancer may route the new connection to another node."""
        if self._connection is not None and now - self._reconnected_at >= RECONNECT_SECONDS and not self._is_closed:
            self._reconnected_at = now
            self._replace(self._connection)
            if any(self._waiting.values()):
                self._send_waiting()

    def _send_waiting(self) -> None:
        if self._connection is None:
            self._replaced = [left for left in self._replaced if not left.task.done()]
            self._connection = _Connection(self._session, self._endpoint, self._path, self._waiting, self._ended)
        self._connection.wake()
        if self._ticking is None:
            if self._idling is not None:
                self._idling.cancel()
            self._ticking = self._loop.call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._ticking = None
        connections = self._replaced if self._connection is None else [*self._replaced, self._connection]
        missed = [connection.tick() for connection in connections]
        if any(missed):
            self._replace_if_silent()
        if self._connection is not None and not self._connection.is_open:
            for waiting in self._waiting.values():
                waiting.give_up(self._connection.silence)
        if self._ticking is not None:
            return  # a new connection has already restarted the timer
        if any(connection.expects_response for connection in connections) or any(self._waiting.values()):
            self._ticking = self._loop.call_later(TICK_SECONDS, self._tick)
        else:
            self._idling = self._loop.call_later(IDLE_SECONDS, self._close_idle)

    def _close_idle(self) -> None:
        if self._connection is not None:
            self._connection.end_if_unused()
            self._replace(self._connection)

    def _late(self, pending: Pending) -> None:
        """Fail a request whose deadline has passed."""
        if pending.is_sent:
            pending.fail(Lost("no answer in time"))
            self._replace_if_silent()
        elif self._connection is not None and self._connection.is_open:
            pending.fail(QueueTimeout("earlier requests of this client took all the time"))
        else:
            pending.fail(NotSent("no answer in time"))

    def _replace_if_silent(self) -> None:
        if self._connection is not None and self._connection.is_silent:
            self._replace(self._connection)
            if any(self._waiting.values()):
                self._send_waiting()

    def _replace(self, connection: _Connection) -> None:
        """Stop sending on ``connection``, so that further requests open a new connection."""
        connection.is_replaced = True
        self._replaced.append(connection)
        self._connection = None

    def _ended(self, connection: _Connection, error: NotSent) -> None:
        """A connection has ended: fail the requests that were queued for it."""
        if isinstance(error, NoUpgrade):
            self._refused_until = self._loop.time() + REFUSED_SECONDS
        if connection is self._connection:
            self._connection = None
            for waiting in self._waiting.values():
                waiting.end(error)

    async def close(self) -> None:
        """Close all connections. Requests in flight fail with Lost. Idempotent."""
        self._is_closed = True
        for timer in (self._ticking, self._idling):
            if timer is not None:
                timer.cancel()
        connections = self._replaced if self._connection is None else [*self._replaced, self._connection]
        for connection in connections:
            connection.task.cancel()
        if connections:
            await asyncio.wait([connection.task for connection in connections])
        for waiting in self._waiting.values():  # a connection that was cancelled before it began has not failed them
            waiting.end(NotSent("the client is closed"))
        self._deadlines.close()


class _Flight:
    """A frame that was sent and has no response yet. ``age`` is the seconds since it was sent, counted in timer ticks.
    ``is_due`` means that a prompt response is expected; it is False for a long poll."""

    __slots__ = ("age", "is_due", "requests", "sent_at", "size")

    def __init__(self, requests: list[Pending], sent_at: float) -> None:
        self.requests = requests
        self.sent_at = sent_at
        self.size = 0
        self.age = 0.0
        self.is_due = requests[0].kind != "posts" or not requests[0].item.post.waits


class _Connection:
    """One WebSocket connection, which sends the requests queued in ``waiting`` and calls ``ended`` when it ends."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        endpoint: str,
        path: str,
        waiting: dict[Kind, WaitingRequests],
        ended: Callable[[_Connection, NotSent], None],
    ) -> None:
        self._session = session
        self._endpoint = endpoint
        self._path = path
        self._waiting = waiting
        self._ended = ended
        self._kinds = list(KINDS)
        """The kinds of requests (writes, reads, posts) in the order in which they get to send the next frame. A kind
        that has sent a frame moves to the end."""
        self._most: dict[Kind, int] = {"writes": MAX_FRAME_REQUESTS, "reads": MAX_FRAME_REQUESTS, "posts": 1}
        """Maximum number of requests per frame, by kind. The number for reads is lowered when the node reports that the
        requested values do not fit into one response."""
        self._flights: dict[int, _Flight] = {}
        self._window = min(WINDOW_MIN, WINDOW)
        self._in_flight = 0
        self._bytes_in_flight = 0
        self._frame_id = 0
        self._work = asyncio.Event()
        self._now = asyncio.get_running_loop().time
        self._heard_at = self._now()
        self._probing: asyncio.Future[None] | None = None
        self.silence = 0.0
        """Seconds in which nothing has arrived although a response, or the opening of the connection, was expected."""
        self.is_open = False
        self.is_replaced = False
        """Whether a newer connection has replaced this one."""
        self.task = asyncio.get_running_loop().create_task(self._run(), name=f"requests to {endpoint}")

    def wake(self) -> None:
        """Wake the sender: a request was queued."""
        self._work.set()

    @property
    def expects_response(self) -> bool:
        """Whether the node should send something soon: the connection is still opening, or a request other than a long
        poll is in flight."""
        return not self.is_open or any(flight.is_due for flight in self._flights.values())

    @property
    def is_silent(self) -> bool:
        return self.expects_response and self.silence >= SILENCE_SECONDS

    def tick(self) -> bool:
        """Add one timer tick to the waiting times, and fail the requests that have timed out. Returns whether any
        request failed."""
        if self.expects_response:
            self.silence += TICK_SECONDS
        missed = False
        for flight in self._flights.values():
            flight.age += TICK_SECONDS
            for pending in flight.requests:
                if flight.age >= self._waiting[pending.kind].timeout_for(pending) and not pending.answer.done():
                    pending.fail(Lost("no answer in time"))
                    missed = True
        return missed

    def end_if_unused(self) -> None:
        """End the connection if no caller waits for a response any more."""
        if all(pending.answer.done() for flight in self._flights.values() for pending in flight.requests):
            self.task.cancel()

    async def _run(self) -> None:
        error = NotSent("the connection was closed")
        try:
            socket = await self._connect()
            self.is_open = True
            self._heard_at = self._now()
            self.silence = 0.0
            try:
                error = NotSent(await self._exchange(socket))
            finally:
                self._end_requests(error)
                await socket.close()
        except aiohttp.WSServerHandshakeError as refusal:
            error = NoUpgrade(f"HTTP {refusal.status}, it takes no WebSocket")
        except NoUpgrade as refusal:
            error = refusal
        except (aiohttp.ClientError, TimeoutError, OSError) as failure:
            error = NotSent(reason_of(failure))
        finally:
            self._end_requests(error)

    def _end_requests(self, error: NotSent) -> None:
        flights, self._flights = self._flights, {}
        self._in_flight = self._bytes_in_flight = 0
        for flight in flights.values():
            for pending in flight.requests:
                pending.fail(Lost(str(error)))
        self._ended(self, error)

    async def _connect(self) -> aiohttp.ClientWebSocketResponse:
        """Open the WebSocket. Raises: NoUpgrade if the node responds to HTTP requests but not to the upgrade, because
        some proxies ignore an upgrade silently."""
        connecting = asyncio.ensure_future(
            self._session.ws_connect(
                self._endpoint + self._path,
                heartbeat=PING_SECONDS,
                max_msg_size=MAX_ANSWER_BYTES,
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
            )
        )
        try:
            await _wait_in_ticks(connecting, HANDSHAKE_SECONDS)
            if not connecting.done() and await self._responds_to_http() and not connecting.done():
                raise NoUpgrade("it answers, but opens no WebSocket")
            await _wait_in_ticks(connecting, CONNECT_SECONDS - HANDSHAKE_SECONDS)
            if not connecting.done():
                raise TimeoutError
            return connecting.result()
        finally:
            if not connecting.done():
                connecting.cancel()
                await asyncio.wait([connecting])

    async def _responds_to_http(self) -> bool:
        try:
            await exchange(self._session, self._endpoint, Outgoing(method="GET", path="/livez"), dict, ASKED_SECONDS)
        except (NotSent, Lost, ConfigError):
            return False
        return True

    async def _exchange(self, socket: aiohttp.ClientWebSocketResponse) -> str:
        """Run the sender and the reader until either of them ends. Returns the reason why it ended."""
        tasks = [asyncio.ensure_future(self._read(socket)), asyncio.ensure_future(self._send(socket))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            ended = await asyncio.gather(*tasks, return_exceptions=True)
        return next((str(end) for end in ended if isinstance(end, Lost)), "the connection broke")

    async def _send(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            self._work.clear()
            if socket.closed:
                return
            is_idle = not self._flights and self._now() - self._heard_at > WARM_SECONDS
            if is_idle and not self.is_replaced and self._waiting["writes"].has_ungrouped:
                await self._probe(socket)
            frame = None if self.is_replaced else self._next_frame()
            if frame is not None:
                await socket.send_bytes(frame)
            if frame is not None and any(self._waiting.values()):
                await asyncio.sleep(0)  # let other callers add requests to the next frame
            else:
                await self._work.wait()

    async def _probe(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        """Check that the node still answers on an idle connection, before a write without a session is sent. Once such
        a write has been sent, it cannot be retried at another node. Raises: Lost."""
        self.is_open = False  # queued requests wait as they do while a connection is being opened
        probing = self._probing = asyncio.get_running_loop().create_future()
        await socket.send_bytes(PROBE_FRAME)
        await _wait_in_ticks(probing, CONNECT_SECONDS)
        if not probing.done():
            raise Lost("no answer in time")
        self.is_open = True

    def _next_frame(self) -> bytes | None:
        """Encode the next queued requests that can share a frame, as many as the limits on requests in flight allow,
        and mark them as sent. Returns None if no request can be sent now."""
        size_bytes = MAX_FRAME_BYTES
        if self._in_flight:
            size_bytes = min(size_bytes, WINDOW_BYTES - self._bytes_in_flight)
        room, now = self._window - self._in_flight, self._now()
        for kind in tuple(self._kinds):
            waiting = self._waiting[kind]
            if waiting and (flight := waiting.take(min(self._most[kind], room), size_bytes, now)):
                self._kinds.remove(kind)
                self._kinds.append(kind)
                return self._frame_of(flight, now)
        return None

    def _frame_of(self, flight: list[Pending], now: float) -> bytes:
        kind = flight[0].kind
        self._frame_id += 1
        self._in_flight += len(flight)
        if not self.expects_response:
            self.silence = 0.0
        self._flights[self._frame_id] = sent = _Flight(flight, now)
        seconds = 0.0
        for pending in flight:
            pending.is_sent = True
            sent.size += pending.size
            seconds = max(seconds, min(pending.deadline - now, self._waiting[kind].timeout_for(pending)))
        self._bytes_in_flight += sent.size
        # The node gets a slightly shorter deadline, because its error is more informative than a local timeout.
        timeout_ms = max(1, int(seconds * 900))
        return encode_frame(self._frame_id, flight, timeout_ms)

    async def _read(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while (message := await socket.receive()).type is WSMsgType.BINARY:
            self.silence = 0.0
            self._heard_at = self._now()
            if self._probing is not None and not self._probing.done():
                self._probing.set_result(None)
            try:
                self._settle(decode_reply(message.data))
            except (msgspec.MsgspecError, ValueError, RecursionError) as error:
                raise Lost("its answer cannot be read") from error
            if any(self._waiting.values()):
                self._work.set()
        if message.type is WSMsgType.CLOSE and message.extra == ALL_ANSWERED:
            for flight in self._flights.values():
                for pending in flight.requests:
                    pending.fail(NotSent("it is shutting down"))
        raise Lost("the connection broke")

    def _settle(self, reply: Reply) -> None:
        sent = self._flights.pop(reply.id, None)
        if sent is None:
            return
        flight = sent.requests
        self._in_flight -= len(flight)
        self._bytes_in_flight -= sent.size
        try:
            answers = answers_of(reply, flight)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            for pending in flight:
                pending.fail(Lost("its answer cannot be read"))
            raise
        if flight[0].kind == "reads":
            is_too_large = isinstance(answers[0].error, RequestTooLarge)
            most = len(flight) // 2 if is_too_large else self._most["reads"] + 1
            self._most["reads"] = max(1, min(most, MAX_FRAME_REQUESTS))
        if sent.is_due and any(answer.data is not None for answer in answers):
            seconds = self._heard_at - sent.sent_at
            self._waiting[flight[0].kind].answered(seconds)
            if seconds < QUICK_SECONDS:
                self._window = min(WINDOW, self._window + len(flight))
            else:
                self._window = max(min(WINDOW_MIN, WINDOW), self._window - len(flight))
        for pending, answer in zip(flight, answers, strict=True):
            if not pending.answer.done():
                pending.answer.set_result(answer)


async def _wait_in_ticks(future: asyncio.Future[Any], seconds: float) -> None:
    """Wait until ``future`` is done, for at most ``seconds``. The time is counted in timer ticks, so that delays of a
    busy event loop do not count against it."""
    while seconds > 0 and not future.done():
        await asyncio.wait([future], timeout=min(seconds, TICK_SECONDS))
        seconds -= TICK_SECONDS
