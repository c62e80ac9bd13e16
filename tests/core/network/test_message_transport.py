"""What ``MessageTransport`` adds to the contract: peers' ids, the URL and an author's errors. The kit runs on the
scaffold, in ``test_plugin_templates``."""

import asyncio
import errno
import socket
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.errors import (
    AccessDenied,
    AddressInUse,
    BrokenPlugin,
    ConfigError,
    NetworkError,
    RaftError,
    RPCError,
    UnknownOption,
    Unreachable,
)
from raftkit_core.network.messages.accepting import INSTALL_KEEPALIVE_SECONDS
from raftkit_core.network.messages.connection import ErrorTranslator, QueuedConnection
from raftkit_core.plugins.transport import MessageConnection, MessageTransport
from raftkit_core.testing.conformance.network_case import BEAT, announced, append
from raftkit_core.testing.recording_service import BytesSource, RecordingService
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.autopilot import Announcement
from raftkit_core.types.membership import Node

SECONDS = 30


class End(MessageConnection):
    def __init__(self, incoming, outgoing, peer_id):
        self.incoming, self.outgoing, self.peer_id = incoming, outgoing, peer_id

    async def send(self, message):
        await asyncio.sleep(0)
        self.outgoing.put_nowait(message)

    async def receive(self, max_bytes):
        if (message := await self.incoming.get()) is None:
            raise EOFError
        return message

    async def close(self):
        self.outgoing.put_nowait(None)


class Queues(MessageTransport):
    """Its peers see it as ``proves``."""

    authenticates = True

    def __init__(self, url, node_id, listeners):
        super().__init__(url, AdapterContext(node_id, clock=SystemClock()))
        self.listeners, self.proves = listeners, node_id

    async def dial(self, address):
        there, back = asyncio.Queue(), asyncio.Queue()
        other, accept = self.listeners[address.address]
        accept(End(there, back, self.proves))
        return End(back, there, other.proves)

    @asynccontextmanager
    async def listen(self, address, accept):
        if address.address in self.listeners:
            raise OSError(errno.EADDRINUSE, "taken")
        tasks = []
        self.listeners[address.address] = self, lambda end: tasks.append(asyncio.ensure_future(accept(end)))
        yield address.port
        await asyncio.gather(*tasks)


@asynccontextmanager
async def pair():
    listeners = {}
    caller, server = Queues("q://one:1", "n1", listeners), Queues("q://two:2", "n2", listeners)
    server.service = RecordingService("n2")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.close)
        stack.push_async_callback(caller.close)
        await server.serve("default", server.service)
        caller.peer = caller.connect("n2", server.advertised(), RecordingService("n1"))
        yield caller, server


def announce(caller, address="q://two:2"):
    cluster = {"cluster": "default", "cluster_id": None, "group": "default"}
    joining = Announcement(intent="join", node_id="n1", node=Node("q://one:1"), start="", **cluster)
    return caller.announce(address, joining, SECONDS)


async def test_a_peer_that_proves_its_id_can_do_everything():
    async with pair() as (caller, server):
        await asyncio.gather(*(caller.peer.append_entries(append(index), SECONDS) for index in range(1, 50)))
        appended = [request.entries[0].log_id.index for kind, request, _ in server.service.calls if "append" in kind]
        assert appended == [*range(1, 50)]
        content = bytes(range(256)) * 10_000
        request = announced(content)
        await caller.peer.install_snapshot(request, BytesSource(request.meta, content), SECONDS)
        assert server.service.snapshot_bytes["aa-01"] == content
        assert (await announce(caller)).node_id == "n2"


@pytest.mark.parametrize("proves", ["n3", None])
async def test_a_peer_without_the_credentials_of_its_id_reaches_nothing(proves):
    async with pair() as (caller, server):
        caller.proves = proves
        with pytest.raises(RaftError, match=f"those of {proves or 'no node'}, not of n1"):
            await caller.peer.heartbeat(BEAT, SECONDS)
        with pytest.raises(AccessDenied):
            await announce(caller)
        assert server.service.calls == []


async def test_a_peer_that_is_not_a_member_can_only_announce_itself():
    async with pair() as (caller, server):
        server.service.shut_out.add("n1")
        with pytest.raises(RaftError, match="n1 is not a member"):
            await caller.peer.heartbeat(BEAT, SECONDS)
        assert (await announce(caller)).node_id == "n2"


async def test_a_snapshot_comes_only_from_the_peer_that_offered_it():
    async with pair() as (caller, server):
        await caller.peer.append_entries(append(1), SECONDS)
        caller.proves = "n3"
        request = announced(b"state")
        with pytest.raises(NetworkError):
            await caller.peer.install_snapshot(request, BytesSource(request.meta, b"state"), SECONDS)
        assert server.service.count("install_snapshot") == 0


async def test_a_server_with_the_credentials_of_another_node_is_not_called():
    async with pair() as (caller, server):
        server.proves = "n3"
        with pytest.raises(Unreachable, match="n3 answers at the address of n2"):
            await caller.peer.heartbeat(BEAT, SECONDS)
        assert server.service.calls == []
        with pytest.raises(AccessDenied, match="credentials of n3"):
            await announce(caller)


async def test_an_undeclared_error_of_the_library_is_logged_once(caplog):
    async with pair() as (caller, _):
        for _ in range(2):
            with pytest.raises(Unreachable, match="nowhere:3"):
                await announce(caller, "q://nowhere:3")
        assert caplog.text.count("Queues has raised KeyError") == 1
        assert "library_errors" in caplog.text


async def test_a_marker_for_the_end_is_named_and_not_read_for_ever(monkeypatch, caplog):
    monkeypatch.setattr(End, "receive", lambda self, max_bytes: self.incoming.get())
    async with pair() as (caller, server):
        await server.stop_serving("default")
        await server.close()
        with pytest.raises(Unreachable, match="must return bytes or raise EOFError, but gave NoneType"):
            await announce(caller)
    assert "library_errors" not in caplog.text


async def test_endless_empty_messages_do_not_block_the_event_loop(monkeypatch, caplog):
    class Ended(End):
        reads = 0

        async def receive(self, max_bytes):
            self.reads += 1
            assert self.reads < 100_000
            return b""

    monkeypatch.setattr(Queues, "dial", lambda self, address: asyncio.sleep(0, Ended(None, asyncio.Queue(), "n2")))
    async with pair() as (caller, _):
        with pytest.raises(RPCError):
            await caller.peer.heartbeat(BEAT, SECONDS)
    assert "Ended.receive keeps giving empty messages" in caplog.text


@pytest.mark.virtual_time
async def test_the_keepalives_of_a_long_installation_may_arrive_in_bursts():
    incoming = asyncio.Queue()
    connection = QueuedConnection(End(incoming, None, None), ErrorTranslator("Queues", ()), "n2")
    for _ in range(10):
        await asyncio.sleep(600 * INSTALL_KEEPALIVE_SECONDS)
        for _ in range(600):
            incoming.put_nowait(b"")
            assert await connection.receive(1) == b""


async def test_a_dial_that_gives_no_connection_is_named(monkeypatch, caplog):
    monkeypatch.setattr(Queues, "dial", lambda self, address: asyncio.sleep(0))
    async with pair() as (caller, _):
        with pytest.raises(Unreachable, match="dial must give a MessageConnection, not NoneType"):
            await announce(caller)
    assert "library_errors" not in caplog.text


@pytest.mark.parametrize(
    ("listening", "named"), [(7, "needs @asynccontextmanager"), (nullcontext(), "must yield its port")]
)
async def test_a_wrong_listen_is_named(monkeypatch, listening, named):
    monkeypatch.setattr(Queues, "listen", lambda *_: listening)
    with pytest.raises(BrokenPlugin, match=named):
        await Queues("q://one:1", "n1", {}).serve("default", RecordingService("n1"))


async def test_a_taken_address_is_named():
    async with pair() as (caller, _):
        second = Queues("q://two:2", "n3", caller.listeners)
        with pytest.raises(AddressInUse, match="q://two:2 is in use"):
            await second.serve("default", RecordingService("n3"))
        await second.close()


async def test_a_name_stands_for_all_its_addresses(monkeypatch):
    async with pair() as (caller, _):
        found = [(0, 0, 0, "", (host, 7)) for host in ("10.0.0.2", "::1", "10.0.0.1", "10.0.0.2")]
        monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: found if host == "nodes" else no_name())

        def no_name():
            raise socket.gaierror("unknown")

        assert await caller.resolve("q://nodes:7") == ["q://10.0.0.1:7", "q://10.0.0.2:7", "q://[::1]:7"]
        with pytest.raises(Unreachable, match="other cannot be resolved"):
            await caller.resolve("q://other:7")


@pytest.mark.parametrize(
    "url", ["q://host", "q://host:1/path", "q://host:1?colour=red", "q://host:1?advertise=r://a:1"]
)
def test_a_wrong_url_is_refused(url):
    with pytest.raises((ConfigError, UnknownOption)):
        Queues(url, "n1", {})
