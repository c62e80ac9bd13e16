"""Connections between nodes end with the secret that has admitted them, and no write of the others fails."""

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from waiting import eventually
from wire_plugin import WirePlugin

from core.network.test_secured_transport import hello, serving
from raftkit_core import Node, Security, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.plugins import transport
from raftkit_core.plugins.secured_connection import SecuredConnection
from raftkit_core.requests import batch_outcomes
from raftkit_core.testing.ports import free_ports
from raftkit_http.peer import network as http_network
from raftkit_http.protocol.frames import UPGRADE_HEADERS
from raftkit_http.protocol.secret_tls import SecretContexts

pytestmark = pytest.mark.slow

OLD, NEW = secrets.token_hex(), secrets.token_hex()
ROUNDS = f"{OLD},{NEW}", f"{NEW},{OLD}", NEW
each_scheme = pytest.mark.parametrize("scheme", ["https", "wire"])


@pytest.fixture
def replace(tmp_path, monkeypatch, caplog):
    """Edit the secret files of some nodes, one after the other, and wait until each has read its own."""
    caplog.set_level("INFO")
    for module in transport, http_network:
        monkeypatch.setattr(module, "RELOAD_INTERVAL", 0.02)

    async def replace(names, rounds=ROUNDS):
        for text in rounds:
            for name in names:
                before = caplog.text.count("read new secrets")
                (new := tmp_path / "new").write_text(text)
                new.replace(tmp_path / name)
                await eventually(lambda before=before: caplog.text.count("read new secrets") > before)

    for name in "n1", "n2", "n3":
        (tmp_path / name).write_text(OLD)
    return replace


@asynccontextmanager
async def cluster(folder, scheme, size=3):
    members = {f"n{n}": Node(f"{scheme}://127.0.0.1:{port}") for n, port in enumerate(free_ports(size), 1)}
    options = {"initial_cluster": members, "storage": "memory:", "plugins": [WirePlugin()]}
    async with AsyncExitStack() as stack:
        nodes = {}
        for name, node in members.items():
            security = Security(secret_file=folder / name)
            nodes[name] = await stack.enter_async_context(
                open_raft(name, network=node.peer, security=security, **options)
            )
        for raft in nodes.values():
            await raft.kv_put("before", b"", timeout=60)
        yield nodes


@each_scheme
@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_a_running_node_with_the_old_secret_is_shut_out(tmp_path, replace, scheme, role):
    async with cluster(tmp_path, scheme) as nodes:
        leader = (await nodes["n1"].status()).leader
        gone = nodes.pop(leader if role == "leader" else max(nodes.keys() - {leader}))
        await replace(nodes)
        kept = min(nodes.values(), key=lambda raft: raft.id)
        await asyncio.sleep(0.5)
        await eventually(lambda: kept.metrics().value.current_leader in nodes)
        await kept.kv_put("salaries", b"confidential", timeout=60)
        with pytest.raises(RaftError):
            await gone.kv_put("from outside", b"", timeout=0.5)
        assert await kept.kv_get("from outside", timeout=60) is None
        with suppress(RaftError):
            assert await gone.kv_get("salaries", consistency="stale") is None


@each_scheme
async def test_no_forwarded_write_fails_while_all_nodes_replace_it(tmp_path, replace, monkeypatch, scheme):
    monkeypatch.setattr(batch_outcomes, "RESPONSE_BYTES", 0)  # each outcome of a batch needs a call of its own

    async def write(raft):
        while not replacing.done():
            await raft.kv_put(raft.id, b"", timeout=60)

    async with cluster(tmp_path, scheme) as nodes:
        replacing = asyncio.create_task(replace(nodes))
        await asyncio.gather(replacing, *(write(raft) for raft in nodes.values() for _ in range(4)))
        for raft in nodes.values():
            await raft.kv_put("after", b"", timeout=60)


@pytest.mark.parametrize(("rounds", "status"), [(ROUNDS[:2], b"101"), (ROUNDS, b"503")], ids=["trusted", "dropped"])
async def test_a_request_long_after_its_handshake_is_checked_again(tmp_path, replace, rounds, status):
    async with cluster(tmp_path, "https", 1) as nodes:
        port = int((await nodes["n1"].status()).members[0].node.peer.rpartition(":")[2])
        tls = SecretContexts([OLD], Security(), "n2", []).client
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
        try:
            await replace(nodes, rounds)
            headers = "".join(f"{name}: {value}\r\n" for name, value in UPGRADE_HEADERS.items())
            writer.write(f"GET /raft/v1/default/control HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n".encode())
            assert (await reader.readline()).split()[1] == status
        finally:
            writer.transport.abort()


@pytest.mark.parametrize("side", ["caller", "called"])
async def test_a_connection_that_is_being_opened_is_checked_again(tmp_path, replace, monkeypatch, side):
    is_secured, may_go_on = asyncio.Event(), asyncio.Event()
    secure = SecuredConnection.secure

    async def pausing(connection, *, is_server):
        await secure(connection, is_server=is_server)
        if not is_server:
            is_secured.set()
            await may_go_on.wait()

    monkeypatch.setattr(SecuredConnection, "secure", pausing)
    async with serving("n1", OLD) as outsider, serving("n2", secret_file=tmp_path / "n2") as node:
        opening = asyncio.create_task(hello(node, outsider, "n1") if side == "caller" else hello(outsider, node))
        await is_secured.wait()
        await replace(["n2"])
        may_go_on.set()
        with pytest.raises(RaftError):
            await opening
