"""Limits of the HTTP listener that aiohttp does not have: slow, large and idle requests."""

import asyncio
import socket
import ssl
import zlib
from contextlib import suppress
from typing import Any

import pytest
from aiohttp import web
from echo_server import AMPLE, HEAD, exchange, listening
from peer_pairs import until

from raftkit_core.errors import ConfigError
from raftkit_http.protocol.settings import Address
from raftkit_http.protocol.tls import TlsContexts
from raftkit_http.server import app as server_module
from raftkit_http.server import connection as connection_module
from raftkit_http.server import listener as listener_module
from raftkit_http.server.app import HttpServer


@pytest.mark.real_io
async def test_a_body_within_the_limits_is_served() -> None:
    async with listening() as server:
        answer = await exchange(server, HEAD + b"Content-Length: 2\r\n\r\n", b"hi")
        assert answer.startswith(b"HTTP/1.1 200")
        assert answer.endswith(b"hi")


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_body_that_does_not_arrive_ends_in_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "BODY_DEADLINE", 0.05)
    async with listening() as server:
        assert (await exchange(server, HEAD + b"Content-Length: 9\r\n\r\n", b"slow")).startswith(b"HTTP/1.1 408")


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-N13")
async def test_a_connection_with_an_incomplete_header_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HEADER_DEADLINE", 0.2)
    async with listening() as server:
        assert await exchange(server, HEAD) == b""
        # Sending bytes one by one does not extend the deadline, and neither does an earlier complete request.
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
        await asyncio.wait_for(reader.readuntil(b"hi"), AMPLE)
        trickling = asyncio.create_task(trickle(writer))
        with suppress(ConnectionResetError):  # bytes that arrive after the close are answered by a reset
            await asyncio.wait_for(reader.read(), AMPLE)
        trickling.cancel()
        await asyncio.wait([trickling])
        writer.close()


@pytest.mark.slow
async def test_a_partial_header_sent_right_at_the_accept_has_the_deadline_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """TLS, and loops other than asyncio's, hand over the first bytes before aiohttp waits for a request."""
    monkeypatch.setattr(connection_module, "HEADER_DEADLINE", 0.2)
    made = connection_module.GuardedConnection.connection_made
    loop = asyncio.get_running_loop()

    def at_once(handler: connection_module.GuardedConnection, transport: asyncio.BaseTransport) -> None:
        made(handler, transport)
        handler.data_received(first)

    monkeypatch.setattr(connection_module.GuardedConnection, "connection_made", at_once)
    async with listening() as server:
        began = loop.time()
        first = HEAD
        assert await exchange(server) == b""
        assert loop.time() - began < 2
        first = HEAD + b"Content-Length: 2\r\n\r\nhi"
        assert (await exchange(server)).endswith(b"hi")


async def trickle(writer: asyncio.StreamWriter) -> None:
    for byte in HEAD * 100:
        writer.write(bytes([byte]))
        await writer.drain()
        await asyncio.sleep(0.005)


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_connection_may_be_opened_before_there_is_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Load balancers open connections in advance, and would lose a request on one that the node closes."""
    monkeypatch.setattr(connection_module, "HEADER_DEADLINE", 0.05)
    async with listening() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        await asyncio.sleep(0.3)
        writer.write(HEAD + b"Content-Length: 2\r\n\r\nhi")
        assert (await asyncio.wait_for(reader.read(), AMPLE)).endswith(b"hi")
        writer.close()


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-T7")
async def test_an_idle_connection_is_closed_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (server_module, connection_module):
        monkeypatch.setattr(module, "KEEPALIVE_TIMEOUT", 0.05)
    async with listening() as server:
        kept = HEAD.replace(b"Connection: close\r\n", b"") + b"Content-Length: 2\r\n\r\nhi"
        assert (await exchange(server, kept)).endswith(b"hi")
        assert await exchange(server) == b""


@pytest.mark.real_io
@pytest.mark.claim("threat-N11", "threat-T6")
async def test_a_header_is_bounded_in_lines_and_bytes(caplog: pytest.LogCaptureFixture) -> None:
    async with listening() as server:
        for lines in (b"A: " + b"x" * 9000 + b"\r\n", b"A: b\r\n" * 65):
            assert (await exchange(server, HEAD + lines + b"Content-Length: 0\r\n\r\n")).startswith(b"HTTP/1.0 400")
        # Closing with unread input causes a reset, which also reveals nothing to the client.
        with suppress(ConnectionResetError):
            assert b"GGG" not in await exchange(server, b"G" * 100_000)
    assert not caplog.records, "a stranger must not be able to fill the log"


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_header_of_many_long_lines_is_not_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HEADER_DEADLINE", 0.2)
    lines = (b"A: " + b"x" * 8000 + b"\r\n") * 50
    async with listening() as server:
        with suppress(ConnectionResetError):
            assert await exchange(server, HEAD + lines + b"Content-Length: 0\r\n\r\n") == b""


@pytest.mark.real_io
async def test_large_bodies_right_behind_their_headers_arrive_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """The start of a body arrives before its handler runs, and is held back like the rest of an overlong header."""
    monkeypatch.setattr(connection_module, "HEADER_BYTES_MAX", 1000)
    body = bytes(range(256)) * 1024
    last = HEAD + b"Content-Length: %d\r\n\r\n" % len(body) + body
    async with listening() as server:
        server.plugin_bodies.lacks_token = lambda request: False  # a stranger's connection ends after a large body
        assert (await exchange(server, last.replace(b"Connection: close\r\n", b"") + last)).count(body) == 2


@pytest.mark.real_io
async def test_a_listener_without_the_client_api_counts_large_bodies_for_plugins() -> None:
    head = HEAD.replace(b"Connection: close\r\n", b"") + b"Content-Length: 100000\r\n\r\n"
    async with listening() as server:
        assert b"Connection: close" in await exchange(server, head, bytes(100_000))


@pytest.mark.real_io
@pytest.mark.claim("threat-T8")
async def test_a_compressed_body_is_refused() -> None:
    bomb = zlib.compress(bytes(1024))
    head = HEAD + b"Content-Encoding: deflate\r\nContent-Length: %d\r\n\r\n" % len(bomb)
    async with listening() as server:
        assert (await exchange(server, head, bomb)).startswith(b"HTTP/1.1 415")


@pytest.mark.real_io
@pytest.mark.claim("threat-T6")
async def test_a_body_beyond_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "CLIENT_BODY_BYTES_MAX", 10)
    async with listening() as server:
        assert (await exchange(server, HEAD + b"Content-Length: 11\r\n\r\n", bytes(11))).startswith(b"HTTP/1.1 413")


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-N13", "threat-T7")
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_a_client_that_does_not_read_its_answer_is_dropped(
    monkeypatch: pytest.MonkeyPatch, authority: Any, secure: bool
) -> None:
    monkeypatch.setattr(listener_module, "SWEEP_INTERVAL", 0.02)
    monkeypatch.setattr(listener_module, "STALL_DEADLINE", 0.05)

    asked = asyncio.Event()

    async def much(request: web.Request) -> web.Response:
        asked.set()
        return web.Response(body=bytes(16 * 1024 * 1024))

    def ask() -> socket.socket:
        """Uses a blocking socket in a thread, because some event loops read more bytes than they are asked for."""
        sock = socket.create_connection(("127.0.0.1", server.port), timeout=5)
        asking = trusted.wrap_socket(sock, server_hostname="127.0.0.1") if trusted else sock
        asking.sendall(b"GET /much HTTP/1.1\r\nHost: x\r\n\r\n")
        return asking

    security = authority.node("n1")
    trusted = ssl.create_default_context(cafile=authority.ca_file) if secure else None
    server = HttpServer(Address("127.0.0.1", 0), TlsContexts(security).server(ssl.CERT_NONE) if secure else None)
    server.add_routes([web.get("/much", much)])
    await server.start()
    try:
        with await asyncio.to_thread(ask):
            await asyncio.wait_for(asked.wait(), AMPLE)
            await until(lambda: server.listener and server.listener.connections == 0)
    finally:
        await server.close()


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-N13")
@pytest.mark.parametrize("rate", [0, 200_000, 4_000_000])
async def test_a_response_must_be_read_at_a_minimum_rate(monkeypatch: pytest.MonkeyPatch, rate: int) -> None:
    """Otherwise a client that reads a few bytes now and then could hold a large response in memory for a day."""
    monkeypatch.setattr(listener_module, "SWEEP_INTERVAL", 0.02)
    monkeypatch.setattr(listener_module, "STALL_DEADLINE", 0.6)
    monkeypatch.setattr(listener_module, "ANSWER_RATE_MIN", 1_000_000)
    loop = asyncio.get_running_loop()

    async def much(request: web.Request) -> web.Response:
        return web.Response(body=bytes(8 * 1024 * 1024))

    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.get("/much", much)])
    await server.start()
    try:
        with socket.socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
            sock.setblocking(False)
            await loop.sock_connect(sock, ("127.0.0.1", server.port))
            await loop.sock_sendall(sock, b"GET /much HTTP/1.1\r\nHost: x\r\n\r\n")
            assert server.listener is not None
            began = loop.time()
            taken = 0
            fast = rate > 1_000_000
            while loop.time() - began < (1.2 if fast else AMPLE):
                await asyncio.sleep(0.01)
                if server.listener.connections == 0 and taken:
                    break
                while rate and taken < rate * (loop.time() - began):  # catch up if reading has fallen behind the rate
                    taken += len(await loop.sock_recv(sock, rate // 100))
                taken += not rate
            dropped = server.listener.connections == 0
        assert dropped == (rate < 1_000_000)
    finally:
        await server.close()


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-N13")
@pytest.mark.parametrize("drips", [True, False])
async def test_a_slow_websocket_message_ends_the_connection(monkeypatch: pytest.MonkeyPatch, drips: bool) -> None:
    """Long pauses between messages are allowed, but a message that has begun must be completed before its deadline."""
    monkeypatch.setattr(listener_module, "SWEEP_INTERVAL", 0.02)
    monkeypatch.setattr(listener_module, "MESSAGE_DEADLINE", 0.1)
    taken: list[bytes] = []

    async def echo(request: web.Request) -> web.WebSocketResponse:
        made = web.WebSocketResponse(autoping=False)
        await made.prepare(request)
        handler = request[connection_module.CONNECTION]
        handler.message_arrived()
        async for message in made:
            handler.message_arrived()
            taken.append(message.data)
        return made

    server = HttpServer(Address("127.0.0.1", 0))
    server.add_routes([web.get("/ws", echo)])
    await server.start()
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(
            b"GET /ws HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )
        await reader.readuntil(b"\r\n\r\n")
        frame = b"\x82\xa8" + bytes(4) + bytes(40)
        for byte in frame if drips else range(0, 4 * len(frame), len(frame)):
            if not writer.is_closing():
                writer.write(bytes([byte]) if drips else frame)
            await asyncio.sleep(0.015 if drips else 0.13)
        dropped = server.listener is not None and server.listener.connections == 0
        assert (dropped, len(taken)) == ((True, 0) if drips else (False, 4))
        writer.close()
    finally:
        await server.close()


@pytest.mark.slow
@pytest.mark.real_io
@pytest.mark.claim("threat-T7")
async def test_a_connection_with_an_unfinished_handshake_is_closed(
    authority: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "HANDSHAKE_DEADLINE", 0.05)
    tls = TlsContexts(authority.node("n1")).server(ssl.CERT_NONE)
    server = HttpServer(Address("127.0.0.1", 0, "https"), tls)
    await server.start()
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        assert await asyncio.wait_for(reader.read(), AMPLE) == b""
        writer.close()
        await until(lambda: server.listener.connections == 0)
    finally:
        await server.close()


@pytest.mark.slow
@pytest.mark.real_io
async def test_a_tls_connection_that_was_closed_twice_disturbs_neither_the_sweep_nor_a_stop(monkeypatch, authority):
    """That happens for a moment if both ends close at once, as after a balancer's health check."""
    monkeypatch.setattr(listener_module, "SWEEP_INTERVAL", 0.01)

    async def close_before_aiohttp(request):
        request.transport.close()
        return web.Response()

    def check_health():
        sock = socket.create_connection(("127.0.0.1", server.port), timeout=AMPLE)
        sock = ssl.create_default_context(cafile=authority.ca_file).wrap_socket(sock, server_hostname="127.0.0.1")
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert sock.recv(1) == b""
        return sock

    server = HttpServer(Address("127.0.0.1", 0, "https"), TlsContexts(authority.node("n1")).server(ssl.CERT_NONE))
    server.add_routes([web.get("/", close_before_aiohttp)])
    await server.start()
    with await asyncio.to_thread(check_health):
        await asyncio.sleep(0.05)
        has_ended = [task.done() for task in server.listener._tasks]
        await server.close()
    assert has_ended == [False, False]


@pytest.mark.real_io
async def test_closing_runs_the_callbacks_once_and_is_idempotent() -> None:
    ended: list[str] = []

    async def end() -> None:
        ended.append("x")

    server = HttpServer(Address("127.0.0.1", 0))
    server.on_close(end)
    await server.start()
    await server.close()
    await server.close()
    assert ended == ["x"]
    with pytest.raises(ConfigError, match="was closed"):
        await server.start()


@pytest.mark.real_io
async def test_an_address_of_another_machine_is_an_error_with_a_hint() -> None:
    server = HttpServer(Address("192.0.2.1", 7401))
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1") as caught:
        await server.start()
    assert "advertise" in (caught.value.hint or "")
    await server.close()


@pytest.mark.real_io
async def test_a_listener_skips_addresses_of_its_host_name_that_the_machine_lacks(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """``localhost`` resolves to ``::1`` even on a machine that has no such address."""
    kind = (socket.SOCK_STREAM, socket.IPPROTO_TCP, "")
    missing, here = ("192.0.2.1", 0), ("127.0.0.1", 0)
    found: list[tuple[str, int]] = []

    def addresses(*_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, *kind, address) for address in found]

    monkeypatch.setattr(socket, "getaddrinfo", addresses)
    for found[:] in ([missing, here], [here, missing]):
        server = HttpServer(Address("localhost", 0))
        await server.start()
        assert server.listener is not None
        assert server.listener.hosts == ["127.0.0.1"]
        await server.close()
    assert caplog.text == ""
    server = HttpServer(Address("n1.example", 0))
    await server.start()
    await server.close()
    assert "n1.example is 127.0.0.1 on this machine, which others cannot reach" in caplog.text
    found[:] = [missing]
    with pytest.raises(ConfigError, match="cannot listen"):
        await HttpServer(Address("localhost", 0)).start()
