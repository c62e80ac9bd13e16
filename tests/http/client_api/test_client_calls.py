"""Every call of the client against a served node."""

import asyncio
import json
from math import inf
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import raftkit_http
from raftkit_core.admin.client import ClusterClient
from raftkit_core.config import ReadPolicy
from raftkit_core.errors import (
    BadCommand,
    BadRequest,
    CommandRejected,
    ConfigError,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    QuorumNotEnough,
    UnknownOption,
    Unreachable,
)
from raftkit_core.types.kv import Get, KeyValue, Put, WriteResult
from raftkit_core.types.membership import Node
from raftkit_http.client.base import HttpClusterClient, make_client
from raftkit_http.client.exchange import authenticated
from raftkit_http.protocol.results import json_data


@pytest.mark.real_io
async def test_the_package_exports_its_public_client_names() -> None:
    assert issubclass(raftkit_http.Client, HttpClusterClient)
    assert issubclass(HttpClusterClient, ClusterClient)
    assert {name for name in raftkit_http.__all__ if getattr(raftkit_http, name).__name__ == name} == {
        "Client",
        "HttpSession",
        "SyncClient",
        "SyncSession",
        "status_of",
    }


def test_an_error_has_its_http_status() -> None:
    class OutOfStock(Exception):
        """An exception like those that commands of a replicated class raise."""

    refused = OutOfStock("not 2 of bolt")
    refused.__cause__ = CommandRejected("OutOfStock: not 2 of bolt")
    errors = [refused, refused.__cause__, QuorumNotEnough("no"), OutcomeUnknown("?"), BadCommand("what"), OutOfStock()]
    assert [raftkit_http.status_of(error) for error in errors] == [409, 409, 503, 504, 400, 500]


async def test_keys_are_written_read_and_deleted(api_node: Any) -> None:
    async with api_node() as node, HttpClusterClient([node.url]) as client:
        assert await client.kv_put("a", b"\xff") == WriteResult(revision=2)
        assert await client.kv_get("a") == KeyValue(key="a", value=b"\xff", revision=2)
        assert await client.kv_get("b") is None
        assert await client.kv_cas("a", b"\xff", b"2") == WriteResult(revision=3, previous_revision=2)
        assert await client.kv_cas("b", None, b"") == WriteResult(revision=4)
        assert (await client.kv_delete("b", if_revision=4)).previous_revision == 4
        with pytest.raises(PreconditionFailed) as refused:
            await client.kv_put("a", b"3", if_revision=0)
        assert refused.value.outcome == "not_applied"
    assert node.data == {"a": KeyValue(key="a", value=b"2", revision=3)}


async def test_check_ready_sends_one_request(api_node: Any) -> None:
    async with api_node() as node, HttpClusterClient([node.url], timeout=60) as client:
        assert await client.check_ready(node.url) == "n1"
    async with api_node(initialize=False) as node, HttpClusterClient([node.url], timeout=60) as client:
        with pytest.raises(QuorumNotEnough, match="knows no leader"):
            await asyncio.wait_for(client.check_ready(node.url), 30)
    async with HttpClusterClient([node.url]) as client:
        with pytest.raises(Unreachable, match="no node answers") as gone:
            await client.check_ready(node.url)
        with pytest.raises(Unreachable, match=f"^{node.url} does not answer: ") as one:
            await client.status_of(node.url)
        assert gone.value.hint == one.value.hint is not None


@pytest.mark.claim("threat-T14")
@pytest.mark.parametrize("key", [".", "..", "a/../b", "a?b#c", "%2F", "é\n\x00", "/", "a/cas", "𝄞" * 100])
async def test_any_key_can_be_used(api_node: Any, key: str) -> None:
    async with api_node() as node, HttpClusterClient([node.url]) as client:
        await client.kv_put(key, b"v")
        found = await client.kv_get(key)
        assert found is not None
        assert found.key == key


async def test_a_key_the_machine_refuses_is_a_bad_command_and_enters_no_log(api_node: Any) -> None:
    async with api_node() as node, HttpClusterClient([node.url]) as client:
        for key in ("", "k" * 5000):
            with pytest.raises(BadCommand) as refused:
                await client.kv_put(key, b"v")
            assert refused.value.hint is not None
    assert node.written == []


async def test_the_requested_consistency_reaches_the_node(api_node: Any) -> None:
    async with api_node(machine="plugin-kv") as node, HttpClusterClient([node.url]) as client:
        reads = node.record("read")
        await client.kv_get("k", consistency="stale")
        await client.kv_list(consistency="lease")
    assert reads[0] == (Get("k"), ReadPolicy.STALE)
    assert reads[1][1] is ReadPolicy.LEASE


async def test_a_list_is_collected_from_pages(api_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkit_http.client.key_lists.MAX_LIST_KEYS", 2)
    async with api_node() as node, HttpClusterClient([node.url]) as client:
        for number in range(7):
            await client.kv_put(f"p{number}", b"v")
        everything = await client.kv_list("p")
        some = await client.kv_list("p", limit=3, after="p1")
        assert [item.key for item in everything] == [f"p{number}" for number in range(7)]
        assert [item.key for item in some] == ["p2", "p3", "p4"]
        assert await client.kv_list("q") == []


async def test_write_accepts_json_data_kv_commands_and_encoded_bytes(api_node: Any) -> None:
    async with api_node() as node, HttpClusterClient([node.url]) as client:
        assert (await client.write({"put": {"key": "k", "value": "v"}}))["revision"] == 2
        assert (await client.write(Put("k", b"w")))["revision"] == 3
        assert (await client.write(msgspec.msgpack.encode(Put("k", b"x"))))["revision"] == 4
        with pytest.raises(BadRequest):
            await client.write({"frob": 1})
        with pytest.raises(BadCommand):
            await client.write({"put": object()})
    async with api_node(machine="echo") as node, HttpClusterClient([node.url]) as client:
        assert await client.write({"add": [1, None, "x"]}) == {"echo": {"add": [1, None, "x"]}}


async def test_status_identifies_the_node(api_node: Any) -> None:
    async with api_node() as one, api_node(node_id="n2") as two, HttpClusterClient([one.url]) as client:
        assert (await client.status()).id == "n1"
        assert (await client.status(digest=True)).digest == (await one.raft.status(digest=True)).digest is not None
        assert (await client.status_of(two.url)).id == "n2"
        assert (await client.status()).id == "n1", "status_of is no change of heart"


async def test_the_client_adds_changes_removes_and_moves_members(api_node: Any) -> None:
    members = {"n1": Node("http://127.0.0.1:1", tags={"zone": "a"}), "n2": Node("http://127.0.0.1:2")}
    async with api_node(initialize=False) as node, HttpClusterClient([node.url]) as client:
        for node_id in "n2", "n3":
            await node.cluster.start(node_id)
        operations = node.record("call")
        snapshots = node.record("trigger")
        await client.initialize(members)
        assert {name: replace(each, store_id=None) for name, each in node.members.items()} == members
        added = await client.add_learner("n3", Node("http://127.0.0.1:3", client="http://127.0.0.1:4"), blocking=False)
        assert [(member.id, member.voter) for member in added.members] == [("n1", True), ("n2", True), ("n3", False)]
        changed = await client.change_membership(["n1", "n3"], retain=True, force=True)
        assert [member.id for member in changed.members if member.voter] == ["n1", "n3"]
        assert (changed.log_index, operations[-1].retain, operations[-1].force) == (4, True, True)
        removed = await client.remove_nodes(["n2"])
        assert [member.id for member in removed.members] == ["n1", "n3"]
        moved = await client.move_member("n1", Node("http://127.0.0.1:11"), address=node.url)
        assert moved.members[0].node == Node("http://127.0.0.1:11", store_id=node.raft.store_id, tags={"zone": "a"}), (
            "what is not given stays"
        )
        with pytest.raises(NotFound):
            await client.move_member("n9", Node("http://127.0.0.1:9"))
        assert await client.transfer_leader("n3") == "n3"
        await client.trigger_snapshot()
        await client.trigger_snapshot(node.url)
    assert len(snapshots) == 2


async def test_endpoints_are_accepted_with_and_without_a_scheme(api_node: Any) -> None:
    async with api_node() as node:
        short = node.url.removeprefix("http://")
        async with HttpClusterClient([short + "/"]) as client:
            assert (await client.status()).id == "n1"


@pytest.mark.parametrize(
    "endpoint",
    ["", "ftp://h:1", "http://u:p@h:1", "http://h:1/path", "file:///etc/passwd", "http://h:1\r\n"],
)
async def test_invalid_endpoints_are_refused_before_anything_is_sent(endpoint: str) -> None:
    with pytest.raises(ConfigError) as refused:
        HttpClusterClient([endpoint])
    assert refused.value.hint is not None


async def test_bad_settings_are_refused() -> None:
    for options in ({"timeout": 0}, {"timeout": "5"}, {"timeout": float("nan")}, {"token": "a\nb"}, {"token": ""}):
        with pytest.raises(ConfigError):
            make_client(["http://h:1"], options)
    with pytest.raises(ConfigError):
        HttpClusterClient([])
    with pytest.raises(UnknownOption, match="colour"):
        make_client(["http://h:1"], {"colour": "red"})


async def test_the_token_is_sent_and_not_shown() -> None:
    client = make_client(["https://h:1"], {"token": "canary", "timeout": 1})
    assert "canary" not in repr(client)
    async with client:
        assert client._session is not None
        assert authenticated(client._session, "http:", {})["headers"]["Authorization"] == "Bearer canary"


async def test_a_client_can_be_used_only_while_it_is_open(api_node: Any) -> None:
    async with api_node() as node:
        client = HttpClusterClient([node.url])
        with pytest.raises(ConfigError, match="not open"):
            await client.status()
        async with client:
            await client.status()
            with pytest.raises(ConfigError, match="open already"):
                await client.__aenter__()
        with pytest.raises(ConfigError, match="not open"):
            await client.status()


def test_json_tells_infinity_from_a_missing_value():
    assert json.dumps(json_data({"ttl": [inf, -inf, None, 1.5]})) == '{"ttl": [1e+308, -1e+308, null, 1.5]}'
