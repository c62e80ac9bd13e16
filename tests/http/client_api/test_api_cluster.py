"""Status, members, leader, snapshots, health and metrics over HTTP."""

import asyncio
import re
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from raftkit_core import Raft
from raftkit_core.errors import StorageFull
from raftkit_core.types.membership import Node, RemoveNodes, ReplaceAllVoters
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.operations import AddLearner, ChangeMembership, TransferLeader
from raftkit_http.api.openapi import path_of
from raftkit_http.routes.table import routes

ADDRESS = "http://127.0.0.1:1"


async def test_status_describes_the_node_and_has_a_digest_only_on_request(api_node: Any) -> None:
    async with api_node(address=ADDRESS) as node:
        _, plain = await node.ask("GET", "/v1/status")
        _, digest = await node.ask("GET", "/v1/status?digest=1")
        expected = (await node.raft.status(digest=True)).digest
    address = {"peer": ADDRESS, "store_id": node.raft.store_id}
    assert plain["schema"] == "raftkit.status/1"
    assert (plain["data"]["id"], plain["data"]["role"], plain["data"]["digest"]) == ("n1", "leader", None)
    assert plain["data"]["members"] == [{"id": "n1", "node": address, "voter": True}]
    assert digest["data"]["digest"] == expected is not None


async def test_members_and_leader_come_from_published_metrics(api_node: Any) -> None:
    async with api_node(address=ADDRESS) as node, api_node(initialize=False) as empty:
        asked = [node.record(method) for method in ("status", "call", "read")]
        _, members = await node.ask("GET", "/v1/members")
        _, leader = await node.ask("GET", "/v1/leader")
        _, nobody = await empty.ask("GET", "/v1/leader")
    assert asked == [[], [], []]
    assert members["data"]["members"][0]["id"] == "n1"
    assert (members["data"]["joint"], members["data"]["log_index"]) == (False, 0)
    assert leader["data"] == {"leader": "n1", "node": {"peer": ADDRESS, "store_id": node.raft.store_id}, "term": 1}
    assert nobody["data"]["leader"] is None


async def test_a_cluster_is_initialized_with_the_members_given(api_node: Any) -> None:
    body = {"members": {"n2": {"peer": "http://h:2"}, "n1": {"peer": "http://h:1", "tags": {"zone": "a"}}}}
    async with api_node(initialize=False) as node:
        second = await node.cluster.start("n2")
        status, _ = await node.ask("POST", "/v1/initialize", json=body)
    assert status == 200
    assert node.members == {
        "n1": Node("http://h:1", store_id=node.raft.store_id, tags={"zone": "a"}),
        "n2": Node("http://h:2", store_id=second.store_id),
    }


async def test_members_are_added_changed_and_removed(api_node: Any) -> None:
    async with api_node() as node:
        store = (await node.cluster.start("n2")).store_id
        await node.cluster.start("n3")
        operations = node.record("call")
        added = {"id": "n2", "node": {"peer": "http://h:2", "client": "http://c:2", "store_id": store}}
        status, answer = await node.ask("POST", "/v1/members", json=added)
        assert status == 200
        assert [member["id"] for member in answer["data"]["members"]] == ["n1", "n2"]
        await node.ask("POST", "/v1/members", json={"id": "n3", "node": {"peer": "http://h:3"}, "blocking": False})
        change = {"voters": ["n2", "n1", "n2"], "retain": True, "force": True}
        _, answer = await node.ask("POST", "/v1/members/change", json=change)
        assert [member["voter"] for member in answer["data"]["members"]] == [True, True, False]
        assert (await node.ask("DELETE", "/v1/members/n3"))[0] == 200
        await node.ask("POST", "/v1/members/change", json={"voters": ["n1"]})
        assert (await node.ask("POST", "/v1/members/remove", json={"ids": ["n2"]}))[0] == 200
    assert operations == [
        AddLearner("n2", Node("http://h:2", "http://c:2", store)),
        AddLearner("n3", Node("http://h:3"), blocking=False),
        ChangeMembership(ReplaceAllVoters(("n1", "n2")), retain=True, force=True),
        ChangeMembership(RemoveNodes(("n3",))),
        ChangeMembership(ReplaceAllVoters(("n1",))),
        ChangeMembership(RemoveNodes(("n2",))),
    ]


async def test_leadership_is_transferred_and_a_snapshot_triggered(api_node: Any) -> None:
    json_type = {"Content-Type": "application/json"}
    async with api_node() as node:
        operations = node.record("call")
        _, given = await node.ask("POST", "/v1/leader/transfer", json={"to": "n1"})
        await node.add_voters("n2")
        status, _ = await node.ask("POST", "/v1/leader/transfer", headers=json_type)
        assert (status, given["data"]) == (200, {"leader": "n1"})
        assert (await node.ask("POST", "/v1/snapshot", headers=json_type))[0] == 200
        await node.raft.wait(60).metrics(lambda m: m.snapshot is not None, "a snapshot")
    assert operations == [TransferLeader("n1"), TransferLeader(None)]


async def test_readyz_requires_a_leader_and_livez_fails_only_after_a_fatal_error(
    api_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with api_node() as node:
        assert (await node.ask("GET", "/livez"))[0] == 200
        assert (await node.ask("GET", "/readyz"))[0] == 200
        with monkeypatch.context() as patched:  # a sole voter in memory stops too quickly to be asked meanwhile
            patched.setattr(Raft, "is_stopping", True)
            status, answer = await node.ask("GET", "/readyz")
            assert (status, answer["error"]["code"]) == (503, "STOPPED"), "while it hands over, too"
            assert (await node.ask("GET", "/livez"))[0] == 200
            assert (await node.ask("GET", "/v1/kv/a"))[0] == 404, "what comes all the same is served"
        with monkeypatch.context() as patched:  # no network gives an age to the millisecond
            metrics = node.raft.metrics().value
            seen = SimpleNamespace(value=replace(metrics, millis_since_quorum_ack=node.raft.config.leader_lease_ms))
            patched.setattr(node.raft, "metrics", lambda: seen)
            assert (await node.ask("GET", "/readyz"))[0] == 200
            seen.value = replace(metrics, millis_since_quorum_ack=node.raft.config.leader_lease_ms + 1)
            status, answer = await node.ask("GET", "/readyz")
            assert (status, answer["error"]["code"]) == (503, "NO_QUORUM"), "a leader that is cut off refuses writes"
    async with api_node(initialize=False) as node:
        status, answer = await node.ask("GET", "/readyz")
        assert (status, answer["error"]["code"]) == (503, "NO_QUORUM")
        assert (await node.ask("GET", "/livez"))[0] == 200
        node.raft.fail(StorageFull("the disk is full"))
        assert (await node.ask("GET", "/readyz"))[0] == 503
        status, answer = await node.ask("GET", "/livez")
        assert (status, answer["error"]["code"]) == (500, "FATAL")


async def test_metrics_show_the_node_and_what_clients_did(api_node: Any) -> None:
    async with api_node() as node:
        await node.raft.add_learner((await node.cluster.start("n2")).id, node.cluster.address("n2"))
        await node.cluster.applied(2)
        await node.cluster.kill("n2")
        await node.ask("PUT", "/v1/kv/k", data=b"v")
        await node.ask("PUT", "/v1/kv/k?if_revision=9", data=b"v")
        await asyncio.sleep(0.04)
        async with node.http.get(f"{node.url}/metrics") as response:
            text = await response.text()
            assert response.content_type == "text/plain"
    for line in (
        "raftkit_is_leader 1.0",
        "raftkit_has_leader 1.0",
        "raftkit_commit_index 4.0",
        'raftkit_peer_lag_entries{peer="n2"} 2.0',
        "raftkit_proposal_seconds_count 1.0",
        'raftkit_proposals_failed_total{reason="PRECONDITION_FAILED"} 1.0',
        'raftkit_http_requests_total{route="/v1/kv/{key:.+}",status="200"} 1.0',
    ):
        assert line in text.splitlines()
    (silence,) = re.findall(r'raftkit_peer_last_contact_seconds{peer="n2"} (.*)', text)
    assert 0.04 <= float(silence) < 40, "in seconds"
    assert "\nraftkit_snapshot_index " not in text, "a position that does not exist has no sample"


async def test_metrics_are_served_even_when_the_node_does_not_answer(api_node: Any) -> None:
    async with api_node() as node:
        node.fail("status", StorageFull("no space left"))
        async with node.http.get(f"{node.url}/metrics") as response:
            assert response.status == 200
            assert "raftkit_http_requests_total" in await response.text()


async def test_two_nodes_in_one_process_have_separate_metrics(api_node: Any) -> None:
    async with api_node() as one, api_node(node_id="n2") as two:
        await one.ask("PUT", "/v1/kv/k", data=b"v")
        async with two.http.get(f"{two.url}/metrics") as response:
            assert "raftkit_proposal_seconds_count 0.0" in (await response.text()).splitlines()


async def test_the_index_lists_every_route(api_node: Any) -> None:
    async with api_node() as node:
        status, answer = await node.ask("GET", "/v1")
    assert status == 200
    listed = {(route["method"], route["path"]) for route in answer["data"]["routes"]}
    assert listed == {(route.method, path_of(route)) for route in routes()}


@pytest.mark.parametrize("role", [ServerState.FOLLOWER, ServerState.LEARNER])
async def test_metrics_show_that_a_node_is_not_the_leader(api_node: Any, role: ServerState) -> None:
    async with api_node() as node:
        other = await node.cluster.start("n2")
        await node.raft.add_learner("n2", node.cluster.address("n2"))
        if role is ServerState.FOLLOWER:
            await node.raft.change_membership(["n1", "n2"])
        await other.wait(60).metrics(lambda m: m.state is role and m.current_leader == "n1", "its role")
        async with api_node(other) as served, served.http.get(f"{served.url}/metrics") as response:
            lines = (await response.text()).splitlines()
    assert "raftkit_is_leader 0.0" in lines
    assert f"raftkit_is_learner {float(role is ServerState.LEARNER)}" in lines


@pytest.mark.parametrize("field", ["peer", "client"])
async def test_setting_members_refuses_a_changed_address(field: str, api_node: Any) -> None:
    """Otherwise the response would be 200 although the members keep their old addresses."""
    async with api_node(address=ADDRESS) as node:
        await node.cluster.start("n2")
        operations = node.record("call")
        members = {"n1": {"peer": ADDRESS, field: "http://127.0.0.1:2"}, "n2": {"peer": "http://127.0.0.1:12"}}
        status, answer = await node.ask("POST", "/v1/members/set", json={"members": members})
        assert (status, answer["error"]["code"]) == (400, "BAD_REQUEST")
        assert "n1 is at http://127.0.0.1:1, not at http://127.0.0.1:2" in answer["error"]["message"]
        assert operations == []
        members["n1"][field] = ADDRESS
        assert (await node.ask("POST", "/v1/members/set", json={"members": members}))[0] == 200
