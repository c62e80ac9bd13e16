"""Accepts connections, with limits on their number and a deadline for each stage.

A connection is counted before its TLS handshake. If there are too many, :mod:`raftkit_http.server.connection_limits`
decides.

=============  ===============================  ======================================================
stage          ends after                       then
=============  ===============================  ======================================================
TLS handshake  :data:`HANDSHAKE_DEADLINE`       closed
header         ``connection.HEADER_DEADLINE``   closed
body           its handler's deadline           408
response       :data:`STALL_DEADLINE` in which  closed
               the client reads slower than
               :data:`ANSWER_RATE_MIN`, or a
               peer reads nothing
message        :data:`MESSAGE_DEADLINE` (on a   closed
               WebSocket or direct connection)
idle           aiohttp's keep-alive timeout     closed
=============  ===============================  ======================================================
"""

import asyncio
import contextlib
import errno
import itertools
import logging
import socket
import ssl
import sys
from collections.abc import Callable
from typing import Any

from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.forks import close_in_children
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.suppression import without_http_spans
from raftkit_http.protocol.settings import EVERY_ADDRESS
from raftkit_http.protocol.tls import HANDSHAKE, Handshake
from raftkit_http.server.connection import Arrivals, GuardedConnection
from raftkit_http.server.connection_limits import ConnectionSlots
from raftkit_http.server.descriptors import connections_allowed

logger = logging.getLogger("raftkit_http.listener")

HANDSHAKE_DEADLINE = 5.0
STALL_DEADLINE = 30.0
"""Close a connection if its client has read too little of a response for this many seconds."""
ANSWER_RATE_MIN = 8 * 1024
"""Minimum average rate, in bytes per second, at which a client must read a large response."""
SEND_BUFFER_BYTES = 128 * 1024
"""Size limit of the socket's send buffer. With a buffer of megabytes a slow reader would look like one that does not
read, because the system reports progress only after a third of the buffer has been sent."""
MESSAGE_DEADLINE = 20.0
"""Seconds from the first byte of a WebSocket message to its last, checked every ``SWEEP_INTERVAL``."""
SWEEP_INTERVAL = 5.0
BROKE_OFF = "broke off the TLS handshake: it has run out of time or was cancelled, or the secrets may differ"
REFUSAL_WARNING_SECONDS = 60.0
"""A refused certificate is logged at most once in this time, whoever sends it."""
GOODBYE_SECONDS = 0.25
"""A stopping node leaves a connection open for up to this long after its last message. A request that met a closed
socket would reset the connection, and the client might not see that message."""
GOODBYE_POLL_SECONDS = 0.002
CONNECTIONS_MAX = 6144
"""Maximum number of open connections. The limit is lowered if the process may not open enough file descriptors."""
CONNECTIONS_PER_ADDRESS_MAX = 4096
"""Maximum number of connections from one IP address. It is enough for 1,000 programs behind that address, each with a
WebSocket, a watch and two other requests."""
SURPLUS_MAX = 256
"""Maximum number of connections beyond the two limits above. Client requests on them are refused with 503."""
BACKLOG = 512
ACCEPTS_PER_ITERATION = 16
"""After accepting this many connections, the listener lets other asyncio tasks run. If it did so after every
connection, a busy node would accept connections more slowly than they arrive."""
ACCEPT_PAUSE = 0.2
"""Seconds to wait before accepting again after the system has run out of file descriptors."""
ACCEPT_FAILURES_AT_ONCE = 16
_OUT_OF_DESCRIPTORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_NOT_OF_THIS_MACHINE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors that mean that this machine lacks an address, which is then skipped. A host name can resolve to such an
address, for example ``localhost`` to ``::1`` in a container without IPv6."""
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)


class _Accepted:
    """An accepted connection. It is tracked from the moment it is accepted, even before its TLS handshake."""

    def __init__(self, host: str, handler: GuardedConnection, sock: socket.socket) -> None:
        self.host = host
        self.handler = handler
        self.socket = sock
        self.handshake = Handshake()
        self.opening: asyncio.Task[None] | None = None
        self._accepted_at = asyncio.get_running_loop().time()
        self._unread = 0
        self._seconds_left = 0.0
        self._messages: int | None = None
        self._message_since = 0.0

    @property
    def is_peer(self) -> bool:
        return self.handler.is_peer

    @property
    def idle_since(self) -> float | None:
        return self._accepted_at if self.opening is not None else self.handler.idle_since

    def is_stalled(self, elapsed: float) -> bool:
        """Whether the client reads too slowly. Call it every ``elapsed`` seconds.

        Data written since the last call hides some of what was read, so the real minimum rate is up to twice
        ``ANSWER_RATE_MIN``.
        """
        former, self._unread = self._unread, self.handler.unread_bytes
        if not former or not self._unread:
            self._seconds_left = STALL_DEADLINE
            return False
        taken = max(former - self._unread, 0)
        # For a peer any progress is enough: its link may be slow, and its calls have their own deadlines.
        if taken and self.handler.is_peer:
            self._seconds_left = STALL_DEADLINE
        else:
            self._seconds_left = min(self._seconds_left - elapsed + taken / ANSWER_RATE_MIN, STALL_DEADLINE)
        return self._seconds_left <= 0

    def is_message_overdue(self, now: float) -> bool:
        """Whether an incomplete WebSocket message has been arriving for ``MESSAGE_DEADLINE`` or longer."""
        if not self.handler.is_amid_message or self.handler.messages != self._messages:
            self._messages = self.handler.messages
            self._message_since = now
            return False
        return now - self._message_since >= MESSAGE_DEADLINE

    def drop(self) -> None:
        if self.opening is not None:
            self.opening.cancel()
        self.handler.drop()


async def next_connection(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Like ``loop.sock_accept``, but a connection that arrives while the caller is cancelled is not leaked.

    Raises: OSError.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            return listening.accept()
        except BlockingIOError, InterruptedError:
            pass
        came: asyncio.Future[None] = loop.create_future()
        try:
            loop.add_reader(listening, _wake, came)
        except NotImplementedError:
            # The default event loop of Windows has no ``add_reader``. There, a connection that arrives during a
            # cancellation may stay open until the process ends.
            return await loop.sock_accept(listening)
        try:
            await came
        finally:
            loop.remove_reader(listening)


def _wake(came: asyncio.Future[None]) -> None:
    if not came.done():
        came.set_result(None)


async def _take_over(sock: socket.socket, handler: GuardedConnection, tls: ssl.SSLContext | None) -> None:
    """Connect ``handler`` to ``sock``, after a TLS handshake if ``tls`` is given. Raises: OSError, TimeoutError."""
    loop = asyncio.get_running_loop()
    if tls is None:
        await loop.connect_accepted_socket(lambda: handler, sock)
        return
    limits: dict[str, Any] = {"ssl_handshake_timeout": HANDSHAKE_DEADLINE, "ssl_shutdown_timeout": 1.0}
    shaken: asyncio.Future[None] = loop.create_future()
    protocol = None
    if not isinstance(loop, asyncio.BaseEventLoop):
        # Use asyncio's TLS, which works with the transports of any event loop. uvloop's own TLS does not report the
        # number of unsent bytes, so a client that reads nothing would go unnoticed.
        with contextlib.suppress(ImportError, TypeError):  # the class is private, and may change
            from asyncio.sslproto import SSLProtocol

            protocol = SSLProtocol(loop, handler, tls, shaken, server_side=True, **limits)
    if protocol is None:
        await loop.connect_accepted_socket(lambda: handler, sock, ssl=tls, **limits)
        return
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock)
    try:
        await shaken
    except BaseException:
        transport.abort()
        raise


class Listener:
    """Listening sockets. ``make_handler`` makes aiohttp's protocol for each connection."""

    def __init__(
        self, make_handler: Callable[[], asyncio.Protocol], tls: ssl.SSLContext | None, *, listeners: int = 1
    ) -> None:
        """``listeners`` is the number of listeners in this process. They share its file descriptors."""
        self._make_handler = make_handler
        self._tls = tls
        allowed = connections_allowed(CONNECTIONS_MAX + SURPLUS_MAX, listeners)
        surplus_max = min(SURPLUS_MAX, max(1, allowed // 8))
        total_max = min(CONNECTIONS_MAX, allowed - surplus_max)
        # One address cannot take all connections.
        per_address_max = min(CONNECTIONS_PER_ADDRESS_MAX, total_max - total_max // 4)
        self._slots: ConnectionSlots[_Accepted] = ConnectionSlots(
            total_max=total_max, per_address_max=per_address_max, surplus_max=surplus_max
        )
        self._arrivals = Arrivals()
        self._warns_at = float("-inf")
        self._notes_at = float("-inf")
        self._sockets: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def port(self) -> int:
        return int(self._sockets[0].getsockname()[1])

    @property
    def hosts(self) -> list[str]:
        """The IP addresses listened on."""
        return [str(sock.getsockname()[0]) for sock in self._sockets]

    @property
    def is_loop_closed(self) -> bool:
        """Whether the event loop was closed while this listened."""
        return any(task.get_loop().is_closed() for task in self._tasks)

    @property
    def connections(self) -> int:
        return len(self._slots)

    @property
    def dropped(self) -> int:
        """Number of connections that were closed in favour of new ones."""
        return self._slots.dropped

    async def start(self, host: str, port: int) -> None:
        """Listen on the addresses of ``host`` that this machine has. Raises: OSError if it has none, or one is in
        use."""
        close_in_children(self)
        name = None if host == EVERY_ADDRESS else host
        found = await start_in_thread(socket.getaddrinfo, name, port, 0, socket.SOCK_STREAM, 0, socket.AI_PASSIVE)
        missing: OSError | None = None
        try:
            for family, _, _, _, address in dict.fromkeys(found):
                try:
                    self._listen(family, (address[0], self.port if self._sockets else port, *address[2:]))
                except OSError as error:
                    if error.errno not in _NOT_OF_THIS_MACHINE:
                        raise
                    logger.info("not listening on %s: %s", address[0], error.strerror)
                    missing = error
            if missing is not None and not self._sockets:
                raise missing
            self._tasks = [asyncio.Task(self._accept(sock), name="accept") for sock in self._sockets]
        except OSError, MemoryError:
            self._close_sockets()
            raise
        self._tasks.append(asyncio.Task(self._sweep(), name="sweep connections"))

    def _listen(self, family: int, address: tuple[str | int, ...]) -> None:
        """Open a listening socket at ``address``. Raises: OSError."""
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            if sys.platform != "win32":  # there the option lets two programs listen on one port
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.setblocking(False)
            sock.bind(address)
            sock.listen(BACKLOG)
        except OSError:
            sock.close()
            raise
        self._sockets.append(sock)

    async def stop_accepting(self) -> None:
        """Close the sockets that listen. Idempotent."""
        tasks, self._tasks = self._tasks, []
        try:
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)
        finally:
            self._stop_listening()

    def _stop_listening(self) -> None:
        for sock in self._sockets:
            # The system would reset the connections in the backlog, whose clients may have sent a write.
            with contextlib.suppress(OSError):
                for _ in range(BACKLOG):
                    connection, address = sock.accept()
                    self._arrived(connection, str(address[0]))
            sock.close()
        self._sockets = []

    async def dismiss_idle(self, response: bytes) -> None:
        """Send ``response`` on all idle connections, and give the clients ``GOODBYE_SECONDS`` to close theirs."""
        now = asyncio.get_running_loop().time
        deadline = now() + GOODBYE_SECONDS
        for accepted in self._slots.connections():
            accepted.handler.dismiss(response)
        while self.connections and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(GOODBYE_POLL_SECONDS)

    async def close(self) -> None:
        """Close all connections at once. Idempotent."""
        await self.stop_accepting()
        connections = self._slots.connections()
        opening = [accepted.opening for accepted in connections if accepted.opening is not None]
        for accepted in connections:
            accepted.drop()
        if opening:
            await asyncio.wait(opening)

    def close_in_child(self) -> None:
        """Close sockets that a forked child has inherited. Otherwise the port would stay in use after the parent has
        died, and the parent's clients would hang."""
        self.close_without_loop()

    def close_without_loop(self) -> None:
        """Close all sockets. The event loop must never run again."""
        self._close_sockets()
        for accepted in self._slots.connections():
            accepted.socket.close()

    def _close_sockets(self) -> None:
        for sock in self._sockets:
            sock.close()
        self._sockets = self._sockets[:0]

    async def _accept(self, sock: socket.socket) -> None:
        complained = False
        failures = 0
        for number in itertools.count(1):
            if number % ACCEPTS_PER_ITERATION == 0:
                await checkpoint(line="connections")
            try:
                connection, address = await next_connection(sock)
            except MemoryError:
                await asyncio.sleep(ACCEPT_PAUSE)
                continue
            except OSError as error:
                if error.errno not in _OUT_OF_DESCRIPTORS:
                    # The connection ended before it was accepted. Pause if this repeats, to avoid a busy loop.
                    failures += 1
                    await asyncio.sleep(0 if failures < ACCEPT_FAILURES_AT_ONCE else ACCEPT_PAUSE)
                    continue
                if not complained:
                    logger.error("cannot accept connections: %s", error.strerror)
                    complained = True
                self._slots.close_idle(asyncio.get_running_loop().time())
                await asyncio.sleep(ACCEPT_PAUSE)
                continue
            complained = False
            failures = 0
            try:
                self._arrived(connection, str(address[0]))
            except MemoryError:  # it must cost only this connection, for nobody else would accept the next
                connection.close()
                logger.exception("cannot accept a connection")

    def _arrived(self, connection: socket.socket, host: str) -> None:
        loop = asyncio.get_running_loop()
        handler = GuardedConnection(self._make_handler(), lambda: self._slots.remove(accepted), self._arrivals)
        accepted: _Accepted = _Accepted(host, handler, connection)
        if self._slots.has_free_slot(host, loop.time()):
            self._slots.add(accepted)
        elif self._slots.add_surplus(accepted, loop.time()):
            accepted.handler.is_surplus = True
        else:
            connection.close()
            return
        connection.setblocking(False)
        if _TCP_NOTSENT_LOWAT is not None:
            with contextlib.suppress(OSError):
                connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, SEND_BUFFER_BYTES)
        taking_over = _take_over(connection, accepted.handler, self._tls)
        with without_http_spans():  # the connection's requests inherit it
            before = HANDSHAKE.set(accepted.handshake)
            accepted.opening = asyncio.Task(taking_over, name="open connection")
            HANDSHAKE.reset(before)
        accepted.opening.add_done_callback(lambda task: self._opened(accepted, task))

    def _opened(self, accepted: _Accepted, opening: asyncio.Task[None]) -> None:
        """Clean up after the task that opened a connection. This is a done callback, because a task that is cancelled
        before it has started runs none of its own code."""
        accepted.opening = None
        error = None
        if not opening.cancelled():
            error = opening.exception()
            if error is None:
                return
            if not isinstance(error, OSError | TimeoutError):  # ssl.SSLError is an OSError
                logger.error("a connection from %s could not be opened", accepted.host, exc_info=error)
            elif isinstance(error, ssl.SSLCertVerificationError) and opening.get_loop().time() >= self._warns_at:
                self._warns_at = opening.get_loop().time() + REFUSAL_WARNING_SECONDS
                logger.warning(
                    "a caller from %s was refused for its certificate (%s); a client needs none, so remove the"
                    " certificate and key from its settings; a member needs a valid one from the CA",
                    *(accepted.host, error.verify_message),
                )
            elif accepted.handshake.has_shown_secret_certificate and opening.get_loop().time() >= self._notes_at:
                # Not a warning, because a caller that is cancelled does the same.
                self._notes_at = opening.get_loop().time() + REFUSAL_WARNING_SECONDS
                why = "was too slow for the TLS handshake" if isinstance(error, TimeoutError) else BROKE_OFF
                logger.info("a caller from %s %s", accepted.host, why)
            else:
                logger.debug("a connection from %s was not opened: %s", accepted.host, error)
        accepted.socket.close()
        self._slots.remove(accepted)

    async def _sweep(self) -> None:
        """Close connections of clients that do not read their responses, or do not finish a message."""
        loop = asyncio.get_running_loop()
        swept_at = loop.time()
        while True:
            await asyncio.sleep(SWEEP_INTERVAL)
            now = loop.time()
            for accepted in self._slots.connections():
                if accepted.is_stalled(now - swept_at) or accepted.is_message_overdue(now):
                    accepted.drop()
            swept_at = now
