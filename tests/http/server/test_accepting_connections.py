"""Connections are accepted up to a limit, also when file descriptors run out."""

import asyncio
import errno
import gc
import logging
import socket
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace
from typing import Any

import pytest
from echo_server import AMPLE, HEAD, exchange, listening, opened
from peer_pairs import until

from raftkit_core.util.checkpoint import checkpoint
from raftkit_http.server import connection_limits as slots
from raftkit_http.server import descriptors
from raftkit_http.server import listener as listener_module
from raftkit_http.server.descriptors import connections_allowed

pytestmark = pytest.mark.real_io


@pytest.mark.claim("threat-N13")
@pytest.mark.parametrize("limit", ["CONNECTIONS_MAX", "CONNECTIONS_PER_ADDRESS_MAX"])
async def test_a_connection_beyond_the_limit_closes_an_idle_one_but_never_a_peer(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(listener_module, limit, 3)
    monkeypatch.setattr(slots, "IDLE_SECONDS", 0.0)
    async with listening() as server, AsyncExitStack() as stack:
        assert server.listener is not None
        first = await opened(server, stack)
        await until(lambda: server.listener and server.listener.connections == 1)
        for accepted in server.listener._slots.connections():
            accepted.handler.is_peer = True
        second = await opened(server, stack)
        await opened(server, stack)
        await opened(server, stack)
        await until(lambda: server.listener and server.listener.dropped == 1)
        assert await asyncio.wait_for(second.read(), AMPLE) == b""
        assert not first.at_eof()
        assert server.listener.connections == 3
        # The newest connection is served.
        assert (await exchange(server, HEAD + b"Content-Length: 2\r\n\r\n", b"hi")).endswith(b"hi")


@pytest.mark.slow
@pytest.mark.claim("threat-N14")
async def test_the_listener_pauses_and_resumes_when_file_descriptors_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener_module, "ACCEPT_PAUSE", 0.01)
    accept = listener_module.next_connection
    refusals = [errno.EMFILE, errno.ENFILE, *([errno.ECONNABORTED] * 30)]

    async def short_of_descriptors(sock: socket.socket) -> Any:
        if refusals:
            raise OSError(refusals.pop(), "no")
        return await accept(sock)

    monkeypatch.setattr(listener_module, "next_connection", short_of_descriptors)
    async with listening() as server:
        assert (await exchange(server, HEAD + b"Content-Length: 2\r\n\r\n", b"hi")).endswith(b"hi")
    assert not refusals


@pytest.mark.parametrize(
    ("soft", "listeners", "allowed"),
    [
        (20_000, 1, 4096),
        (None, 2, 4096),
        (4096 + 256, 1, 4096),
        (1024, 1, 768),
        (1024, 2, 384),
        (4096 + 256, 2, 2048),
        (100, 1, 64),
    ],
)
@pytest.mark.needs("limits of open files")
async def test_a_listener_keeps_within_the_descriptors_of_the_process(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, soft: int, listeners: int, allowed: int
) -> None:
    caplog.set_level(logging.INFO)
    import resource

    monkeypatch.setattr(resource, "getrlimit", lambda what: (soft or resource.RLIM_INFINITY, 50_000))
    assert connections_allowed(4096, listeners) == allowed
    told = [record.getMessage() for record in caplog.records]
    assert bool(told) == (allowed < 4096)
    assert all("ulimit -n" in text and str(soft) in text for text in told)


@pytest.mark.claim("threat-N14")
@pytest.mark.needs("limits of open files")
async def test_a_flood_leaves_descriptors_for_storage_and_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda what: (descriptors.RESERVED + 8, 50_000))
    monkeypatch.setattr(descriptors, "CONNECTIONS_MIN", 1)
    async with listening() as server, AsyncExitStack() as stack:
        assert server.listener is not None
        for _ in range(30):
            await opened(server, stack)
        assert server.listener.connections <= 8
        assert server.listener.dropped >= 22
        assert (await exchange(server, HEAD + b"Content-Length: 2\r\n\r\n", b"hi")).endswith(b"hi")


async def test_a_connection_that_arrives_while_the_accept_is_cancelled_is_closed() -> None:
    """The loop has noticed the connection, but the accepting task is cancelled before it runs."""
    async with listening() as server:
        assert server.listener is not None
        await asyncio.sleep(0.01)
        (accepting, _) = server.listener._tasks
        with socket.create_connection(("127.0.0.1", server.port)) as caller:
            # Timers run after the I/O callbacks of the same iteration.
            asyncio.get_running_loop().call_later(0, accepting.cancel)
            await asyncio.wait([accepting])
            await server.listener.close()
            caller.settimeout(2)
            with suppress(ConnectionResetError):
                assert await asyncio.to_thread(caller.recv, 1) == b""
            gc.collect()  # a leaked socket would cause a ResourceWarning here


async def test_a_connection_dropped_before_its_task_begins_is_closed() -> None:
    async with listening() as server:
        listener = server.listener
        assert listener is not None
        here, there = socket.socketpair()
        listener._arrived(there, "10.0.0.9")
        (accepted,) = listener._slots.connections()
        accepted.drop()
        await asyncio.sleep(0.01)
        assert there.fileno() == -1
        assert listener.connections == 0
        here.close()


async def test_connections_are_accepted_on_a_loop_without_add_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()

    class WithoutReaders:
        """The default event loop of Windows has no ``add_reader``."""

        create_future, sock_accept = loop.create_future, loop.sock_accept

        def add_reader(self, *args: Any) -> None:
            raise NotImplementedError

    with socket.create_server(("127.0.0.1", 0)) as listening_socket, socket.socket() as caller:
        listening_socket.setblocking(False)
        caller.setblocking(False)
        monkeypatch.setattr(listener_module, "asyncio", SimpleNamespace(get_running_loop=WithoutReaders))
        async with asyncio.timeout(5):
            accepting = asyncio.ensure_future(listener_module.next_connection(listening_socket))
            await asyncio.sleep(0)  # no client has connected yet, so the accept has to wait
            await loop.sock_connect(caller, listening_socket.getsockname())
            connection, address = await accepting
        assert address == caller.getsockname()
        connection.close()


@pytest.mark.slow
@pytest.mark.claim("threat-N14")
async def test_an_accept_that_keeps_failing_does_not_spin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener_module, "ACCEPT_PAUSE", 0.05)
    asked = 0

    async def broken(sock: socket.socket) -> Any:
        nonlocal asked
        asked += 1
        raise OSError(errno.EPERM, "the firewall says no")

    monkeypatch.setattr(listener_module, "next_connection", broken)
    async with listening():
        await asyncio.sleep(0.12)
        assert asked <= listener_module.ACCEPT_FAILURES_AT_ONCE + 4


@pytest.mark.claim("threat-T7")
async def test_without_file_descriptors_a_client_connection_is_closed_and_never_a_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listener_module, "ACCEPT_PAUSE", 0.01)
    monkeypatch.setattr(slots, "IDLE_SECONDS", 0.0)
    accept = listener_module.next_connection
    refusals: list[int] = []

    async def short_of_descriptors(sock: socket.socket) -> Any:
        if refusals:
            raise OSError(refusals.pop(), "no")
        return await accept(sock)

    monkeypatch.setattr(listener_module, "next_connection", short_of_descriptors)
    async with listening() as server, AsyncExitStack() as stack:
        assert server.listener is not None
        for _ in range(3):
            await opened(server, stack)
        await until(lambda: server.listener and server.listener.connections == 3)
        peer, *_ = server.listener._slots.connections()
        peer.handler.is_peer = True
        refusals.append(errno.EMFILE)
        await opened(server, stack)  # the pending accept takes this connection, and the next accept fails with EMFILE
        await until(lambda: server.listener and server.listener.dropped == 1)
        assert peer in server.listener._slots.connections()


async def test_new_connections_do_not_wait_behind_long_work() -> None:
    async with listening() as server, AsyncExitStack() as stack:
        steps = [asyncio.create_task(checkpoint()) for _ in range(2000)]
        for _ in range(40):
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        await steps[1000]
        accepted = server.listener.connections
        await asyncio.wait(steps)
        assert accepted == 40
