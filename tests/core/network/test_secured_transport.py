"""With a secret, a plugin's network has mutual TLS, and strangers get nothing."""

import asyncio
import secrets
import ssl
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from seeding import seeds
from waiting import eventually
from wire_plugin import Wire, WireConnection, WirePlugin

from raftkit_core import Node, Security, open_raft
from raftkit_core.admin.secret_tls import trusting
from raftkit_core.clock import SystemClock
from raftkit_core.errors import ConfigError, RaftError
from raftkit_core.network.messages.protocol import ANNOUNCE, CONTROL, greeting
from raftkit_core.plugins import transport
from raftkit_core.testing.ports import free_ports
from raftkit_core.testing.recording_service import RecordingService
from raftkit_core.types.adapter import AdapterContext

pytestmark = pytest.mark.slow

OLD, NEW = secrets.token_hex(), secrets.token_hex()


def new_url():
    return f"wire://127.0.0.1:{free_ports(1)[0]}"


@asynccontextmanager
async def serving(node_id, *given, kind=Wire, url=None, **security):
    context = AdapterContext(node_id, clock=SystemClock())
    context.secrets, context.security = given, Security(**security)
    made = kind(url or new_url(), context)
    try:
        await made.serve("default", RecordingService(node_id))
        yield made
    finally:
        await made.close()


async def hello(source, target, target_id="n2"):
    await source.connect(target_id, target.advertised(), RecordingService("n1")).hello(10)


@pytest.mark.parametrize(
    ("caller", "called", "why"),
    [([OLD], [NEW], "has another secret"), ([], [OLD], "its caller has none"), ([OLD], [], "may have no secret")],
)
async def test_nothing_falls_back_to_plain_text(caller, called, why):
    async with serving("n1", *caller) as source, serving("n2", *called) as target:
        with pytest.raises(RaftError, match=why) as refused:
            await hello(source, target)
    assert OLD not in str(refused.value)


async def test_tokens_without_a_secret_admit_no_peer(tmp_path):
    async with serving("n1") as source, serving("n2", tokens=tmp_path / "tokens") as target:
        with pytest.raises(RaftError, match="has ended"):
            await hello(source, target)
        with pytest.raises(ConfigError, match="can have no other members"):
            await hello(target, source, "n1")
    async with serving("n1") as source, serving("n2", tokens=tmp_path / "tokens", insecure=True) as target:
        await hello(source, target)


async def test_a_founder_learns_that_a_secret_differs():
    async with serving("n1", OLD) as source, serving("n2", NEW) as target:
        with pytest.raises(RaftError) as refused:
            await source.announce(target.advertised().peer, SimpleNamespace(group="default"), 10)
    assert refused.value.reason == "certificate"


async def test_a_node_may_not_stop_after_a_skipped_round(tmp_path, monkeypatch):
    monkeypatch.setattr(transport, "RELOAD_INTERVAL", 0.01)
    (file := tmp_path / "secret").write_text(OLD)
    options = {"network": partial(Wire, url := new_url()), "security": Security(secret_file=file)}
    async with open_raft("n1", storage="memory:", initial_cluster={"n1": Node(url)}, **options) as raft:
        file.write_text(NEW)
        await asyncio.sleep(0.1)
        assert "skips a round" in (await raft.status()).reload_errors[0]


async def test_both_sides_prove_their_id():
    async with serving("n1", OLD) as source, serving("n2", OLD) as target, serving("n3", OLD) as other:
        await hello(source, target)
        with pytest.raises(RaftError, match="n3 answers at the address of n2"):
            await hello(source, other)
        with pytest.raises(RaftError, match="those of n3, not of n1"):
            await hello(other, target)


async def test_the_secret_file_is_read_again(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(transport, "RELOAD_INTERVAL", 0.01)
    caplog.set_level("INFO")
    (file := tmp_path / "secret").write_text(OLD)
    async with serving("n1", NEW) as source, serving("n2", secret_file=file) as target:
        file.write_text(NEW)
        await eventually(lambda: "skips a round" in caplog.text)
        for rounds, text in enumerate([f"{OLD},{NEW}", f"{NEW},{OLD}"], 1):
            with pytest.raises(RaftError):
                await hello(source, target)
            file.write_text(text)
            await eventually(lambda rounds=rounds: caplog.text.count("read new secrets") == rounds)
        await hello(source, target)


@pytest.mark.thorough
async def test_groups_with_one_start_line_send_no_plain_text(tmp_path, monkeypatch):
    sent, real = bytearray(), WireConnection.send
    monkeypatch.setattr(WireConnection, "send", lambda self, message: sent.extend(message) or real(self, message))
    urls = {node: new_url() for node in ("n1", "n2")}
    networks = {node: partial(Wire, url) for node, url in urls.items()}
    async with AsyncExitStack() as nodes:
        for group in "east", "west":
            rafts = [
                await nodes.enter_async_context(
                    open_raft(
                        node,
                        group=group,
                        network=networks[node],
                        data_dir=tmp_path / group / node,
                        secret=OLD,
                        initial_cluster={each: Node(url) for each, url in urls.items()},
                        autopilot=True,
                    )
                )
                for node in urls
            ]
            await rafts[0].kv_put("key", b"a private value", timeout=30)
            assert (await rafts[1].kv_get("key", timeout=30)).value == b"a private value"
    assert sent
    assert b"private" not in sent


async def test_loopback_counts_only_if_the_port_is_opened():
    class Brokered(Wire):
        @asynccontextmanager
        async def listen(self, address, accept):
            yield address.port

    with pytest.raises(ConfigError, match="has not opened the port"):
        await serving("n1", kind=Brokered).__aenter__()
    async with serving("n1", OLD, kind=Brokered), serving("n1", kind=Brokered, insecure=True), serving("n1"):
        pass
    with pytest.raises(ConfigError, match="the option client is not https"):
        await serving("n1", OLD, url=f"{new_url()}?client=http://127.0.0.1:0").__aenter__()


@pytest.mark.parametrize("seed", seeds(1))
async def test_changed_first_messages_get_nothing_and_log_no_bug(seed, caplog):
    random, outgoing = Random(seed), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        trusting([NEW]).wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    samples = [outgoing.read(), greeting(CONTROL, "default"), greeting(ANNOUNCE, "default"), bytes(20_000)]
    async with serving("n1", OLD) as source, serving("n2", OLD, url=(url := new_url())) as target:
        for _ in range(400):
            message = bytearray(random.choice(samples))
            for _ in range(random.randrange(4)):
                at = random.randrange(len(message) + 1)
                message[at : at + random.choice([0, 1, 8, 2000])] = random.randbytes(random.randrange(4))
            reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
            with suppress(OSError):
                await WireConnection(reader, writer).send(bytes(message))
                writer.write_eof()
                assert b"default" not in await asyncio.wait_for(reader.read(), 10)
            writer.transport.abort()
        await hello(source, target)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.thorough
async def test_the_start_line_takes_an_address_with_its_client_port():
    peers = {name: new_url() for name in ("n1", "n2", "n3")}
    clients = {name: f"https://127.0.0.1:{port}" for name, port in zip(peers, free_ports(3), strict=True)}
    members = {name: Node(f"{peers[name]}?client={clients[name]}") for name in peers}
    later = members.pop("n3")
    options = {"storage": "memory:", "secret": OLD, "plugins": [WirePlugin()]}
    async with AsyncExitStack() as nodes:
        await nodes.enter_async_context(open_raft("n3", network=later.peer, **options))
        for name, node in members.items():
            raft = await nodes.enter_async_context(
                open_raft(name, network=node.peer, initial_cluster=members, **options)
            )
        await raft.wait(60).any_leader()
        await raft.admin.add_learner("n3", later)
        await raft.kv_put("a", b"", timeout=60)
        found = {each.id: (each.node.peer, each.node.client) for each in (await raft.status()).members}
    assert found == {name: (peers[name], clients[name]) for name in peers}
