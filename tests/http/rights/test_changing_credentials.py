"""Running programs go on while their token gets other rights or a new secret, and while the CA is replaced."""

import asyncio
import base64
from contextlib import aclosing, asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from guarded_nodes import Counters, Tokens, guarded_node

from raftkit_core import Node, open_raft
from raftkit_core.admin.tokens import begin_rotation, end_rotation, new_token
from raftkit_core.errors import AccessDenied, ConfigError, Unreachable
from raftkit_core.testing.ports import free_ports
from raftkit_core.types.security import Security
from raftkit_http import Client, SyncClient
from raftkit_http.client.credentials import Credentials

pytestmark = pytest.mark.slow


def edit(node, old, new):
    node.tokens.path.write_text(node.tokens.path.read_text().replace(old, new))
    assert node.access.refresh()


def replace_file(path, text):
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


@asynccontextmanager
async def blocking_writer(url, **options):
    """Yield a function that writes often enough for a SyncClient to use a socket in the caller's thread."""
    client = SyncClient([url], discover=False, timeout=30, **options)
    try:
        yield lambda: asyncio.to_thread(lambda: [client.kv_put("mine/sync", b"v") for _ in range(12)])
    finally:
        await asyncio.to_thread(client.close)


async def test_a_new_prefix_applies_to_open_connections_and_ends_nothing(tmp_path):
    async with (
        guarded_node(Tokens(tmp_path)) as node,
        node.client("mine") as client,
        client.lock("mine/job") as held,
        aclosing(client.watch("mine", 1)) as events,
    ):
        await client.kv_put("mine/1", b"v")
        assert (await anext(events)).key == "mine/1"
        edit(node, "prefix=mine", "prefix=mine prefix=more")
        await client.kv_put("more/1", b"v")
        await client.kv_put("mine/2", b"v")
        assert (await anext(events)).key == "mine/2"
        assert held.is_valid


@pytest.mark.parametrize(
    "change", [("write write", "write read"), ("write write", "write monitor"), ("\nadmin", " prefix=b\nadmin")]
)
async def test_a_lost_right_is_refused_on_an_open_connection(tmp_path, change):
    async with guarded_node(Tokens(tmp_path)) as node, node.client("write") as client:
        await client.kv_put("a", b"1")
        edit(node, *change)
        for _ in range(2):
            with pytest.raises(AccessDenied):
                await client.kv_put("a", b"2")
        if change[1] == "write read":
            assert (await client.kv_get("a")).value == b"1"
        else:
            with pytest.raises(AccessDenied):
                await client.kv_get("a")


async def test_a_lost_prefix_ends_only_the_watches_within_it(tmp_path):
    etcd_watch = {"create_request": {"key": base64.b64encode(b"b").decode()}}
    async with (
        guarded_node(Tokens(tmp_path, ("a", "b"))) as node,
        node.client("mine") as client,
        aclosing(client.watch("a", 1)) as kept,
        aclosing(client.watch("b", 1)) as lost,
    ):
        for key, events in ("a", kept), ("b", lost):
            await node.raft.kv_put(key, b"1")
            await anext(events)
        async with node.http.post(node.url + "/v3/watch", json=etcd_watch, headers=node.headers("mine")) as etcd:
            assert b"created" in await etcd.content.readline()
            edit(node, " prefix=b", "")
            for key in "ab":
                await node.raft.kv_put(key, b"2")
            assert b'"error"' in await etcd.content.readline()
        assert (await anext(kept)).value == b"2"
        with pytest.raises(AccessDenied):
            await anext(lost)


async def test_a_lost_prefix_ends_the_watch_of_a_query(tmp_path):
    async with (
        guarded_node(Tokens(tmp_path), state_machine=Counters) as node,
        node.client("mine") as client,
        aclosing(Counters(client).mine_get().watch()) as results,
    ):
        await anext(results)
        edit(node, "prefix=mine", "prefix=mine_add")
        await Counters(client).mine_add()
        with pytest.raises(AccessDenied):
            await anext(results)


@pytest.mark.real_io
async def test_a_program_keeps_its_lock_session_and_watch_through_a_new_secret(tmp_path):
    tokens, file = Tokens(tmp_path), tmp_path / "mine.token"
    file.write_text(tokens["mine"] + "\n")
    async with (
        guarded_node(tokens) as node,
        Client([node.url], token_file=file, discover=False, timeout=30) as client,
        blocking_writer(node.url, token_file=file) as write,
        node.client("mine") as forgotten,
        client.open_session() as session,
        aclosing(client.watch("mine/watched", 1)) as events,
    ):

        async def work(value):
            await asyncio.gather(session.kv_put("mine/watched", value), client.kv_put("mine/a", value), write())
            assert (await anext(events)).value == value
            async with client.lock("mine/other", wait=10):
                assert await client.kv_list("mine/a")

        async with client.lock("mine/job") as held:
            await work(b"old")
            secret, _ = begin_rotation(tokens.path, "mine")
            node.access.refresh()
            replace_file(file, secret)
            await work(b"both")
            await forgotten.kv_put("mine/b", b"v")
            end_rotation(tokens.path, "mine", keep="new")
            node.access.refresh()
            await work(b"new")
            assert held.is_valid
        with pytest.raises(AccessDenied, match="revoked"):
            await forgotten.kv_put("mine/b", b"v")


@pytest.mark.parametrize("content", [None, "", "two\nlines"])
def test_an_unusable_token_file_is_refused_at_first_and_passed_over_later(tmp_path, caplog, content):
    file = tmp_path / "token"
    file.write_text("first")
    credentials = Credentials(token_file=file)
    file.unlink()
    if content is not None:
        file.write_text(content)
    with pytest.raises(ConfigError, match="token"):
        SyncClient(["http://127.0.0.1:1"], token_file=file)
    assert [credentials.token(), credentials.token()] == ["first", "first"]
    assert caplog.text.count("former content stays in use") == 1
    file.write_text("second")
    assert credentials.token() == "second"
    with pytest.raises(ConfigError, match="not both"):
        Client(["http://127.0.0.1:1"], token="third", token_file=file)


@pytest.mark.real_io
async def test_a_blocking_client_makes_its_first_call_while_its_token_file_is_missing(tmp_path):
    tokens, file = Tokens(tmp_path), tmp_path / "mine.token"
    file.write_text(tokens["mine"])
    async with guarded_node(tokens) as node, blocking_writer(node.url, token_file=file) as write:
        file.unlink()
        assert await write()


async def test_a_running_client_trusts_the_cas_that_its_file_has_now(tmp_path):
    authority, url, trusted = trustme.CA(), f"https://127.0.0.1:{free_ports(1)[0]}", tmp_path / "trusted"
    issued, other = authority.issue_cert("127.0.0.1", "n1"), trustme.CA().cert_pem.bytes().decode()
    security = Security(ca=tmp_path / "ca", cert=tmp_path / "cert", key=tmp_path / "key")
    authority.cert_pem.write_to_path(security.ca)
    issued.cert_chain_pems[0].write_to_path(security.cert)
    issued.private_key_pem.write_to_path(security.key)
    trusted.write_text(other)
    async with (
        open_raft("n1", storage="memory:", network=url, security=security, initial_cluster={"n1": Node(url)}),
        Client([url], ca=trusted, discover=False, timeout=30) as client,
    ):
        replace_file(trusted, other + security.ca.read_text())
        await client.kv_put("k", b"v")
        replace_file(trusted, other[:100])
        async with aclosing(client.watch("k", 1)) as events:
            assert (await anext(events)).key == "k"
        replace_file(trusted, other)
        with pytest.raises(Unreachable, match="not trusted"):
            await client.check_ready(url)


@pytest.mark.real_io
async def test_the_status_and_a_metric_warn_before_a_token_expires(tmp_path):
    tokens, now = Tokens(tmp_path), datetime.now(UTC).replace(microsecond=0)
    days = {"soon": 13, "later": 15, "past": -1, "renewed": -1}
    for name, left in days.items():
        new_token(tokens.path, name, "read", expires=now + timedelta(days=left))
    for name in "soon", "renewed":
        begin_rotation(tokens.path, name, expires=now + timedelta(days=90))
    async with guarded_node(tokens) as node:
        expired = f"past expired on {now - timedelta(days=1):%Y-%m-%d %H:%M} UTC"
        warning = f"soon expires on {now + timedelta(days=13):%Y-%m-%d %H:%M} UTC"
        assert (await node.ask("monitor", "GET", "/v1/status")).data["expiring_tokens"] == [expired, warning]
        assert (await node.ask("mine", "GET", "/v1/status")).data["expiring_tokens"] == []
        assert [each.status.expiring_tokens for each in await node.raft.survey()] == [[expired, warning]]
        assert f"the token {warning}: rotate or revoke it" in (await node.raft.admin.health()).warnings
        lines = (await node.ask("monitor", "GET", "/metrics")).text.splitlines()
    found = {line.split('"')[1]: float(line.split()[1]) for line in lines if line.startswith("raftkit_token_expiry")}
    assert found == {name: now.timestamp() + left * 86400 for name, left in (days | {"renewed": 90}).items()}
