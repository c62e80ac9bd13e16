"""Peers are accepted by their cluster, their store and their term."""

import asyncio
from typing import Any

import pytest
from cluster_steps import ALL

from raftkit_core.config import Config
from raftkit_core.errors import IdentityError, NeedsRejoin, PeerBusy
from raftkit_core.requests.peer_rpc import TERM_JUMP_MAX
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import PROTOCOL_MAX
from raftkit_core.types.messages import HeartbeatRequest, HelloRequest, VoteRequest
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time


def hello(raft: Any, **changed: Any) -> HelloRequest:
    said = {
        "cluster": "default",
        "cluster_id": None,
        "group": "default",
        "node_id": "n9",
        "store_id": "9" * 32,
        "target_node_id": raft.id,
        "target_store_id": None,
        "single_term_leader": False,
        "levels": Inside(raft).service.levels.said(),
    }
    return HelloRequest(**(said | changed))


async def test_a_pristine_node_joins_only_the_cluster_that_names_its_store() -> None:
    async with memory_cluster(1, initialize=False) as cluster:
        raft = cluster.raft("n1")
        for stranger in (
            hello(raft, cluster_id="a" * 32),
            hello(raft, target_store_id=raft.store_id),
            hello(raft, cluster_id="a" * 32, target_store_id="f" * 32),
        ):
            assert (await Inside(raft).service.hello(stranger)).cluster_id is None
        named = hello(raft, cluster_id="a" * 32, target_store_id=raft.store_id)
        assert (await Inside(raft).service.hello(named)).cluster_id == "a" * 32
        assert cluster.disk("n1").identity is not None
        assert cluster.disk("n1").identity.cluster_id == "a" * 32
        with pytest.raises(IdentityError, match="belongs to cluster"):
            await Inside(raft).service.hello(hello(raft, cluster_id="b" * 32, target_store_id=raft.store_id))


@pytest.mark.claim("rule-mode-fixed-store", "api-cluster-name", "api-transport-verifies-peer")
@pytest.mark.parametrize(
    "changed",
    [
        {"target_node_id": "n2"},
        {"cluster": "other"},
        {"group": "other"},
        {"single_term_leader": True},
        {"protocol_min": PROTOCOL_MAX + 1, "protocol_max": PROTOCOL_MAX + 1},
    ],
)
async def test_a_hello_with_other_settings_is_refused(changed: dict[str, Any]) -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(IdentityError):
            await Inside(raft).service.hello(hello(raft, **changed))


async def test_a_peer_of_an_earlier_protocol_is_refused_with_the_way_on_and_logged_once(caplog) -> None:
    async with memory_cluster(3) as cluster:
        await cluster.stop("n3")
        raft = cluster.raft("n1")
        old = hello(raft, node_id="n3", cluster_id=raft.cluster_id, protocol_min=1, protocol_max=1)
        for _ in range(2):
            with pytest.raises(IdentityError, match="the raftkit of n3 is too old") as refused:
                await Inside(raft).service.hello(old)
        assert "stop all nodes" in refused.value.hint
        assert caplog.text.count("n3 is refused") == 1
        assert await raft.kv_put("k", b"v")


async def test_a_new_cluster_with_hold_levels_has_all_levels_of_the_previous_release() -> None:
    async with memory_cluster(3, config=Config(hold_levels=True)) as cluster:
        raft = await cluster.leader()
        async with raft.lock("report"):
            assert await raft.kv_increment("n", ttl=60) == 1
        assert [(each.level, each.held) for each in (await raft.status()).levels.values()] == [(7, False), (5, False)]


async def test_a_new_node_with_another_cluster_name_is_told_how_to_join() -> None:
    async with memory_cluster(1, initialize=False) as cluster:
        raft = cluster.raft("n1")
        with pytest.raises(IdentityError) as refused:
            await Inside(raft).service.hello(hello(raft, cluster="local"))
        assert refused.value.hint == "if it is to join, start n1 with the cluster name local"


@pytest.mark.claim("api-append-entries-req", "api-vote-req")
async def test_a_vote_request_is_refused_without_a_cluster_or_from_an_unknown_store() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        raft = cluster.raft("n2")
        vote = Vote(LeaderId(7, "n1"))
        peer = PeerIdentity("n1", cluster.raft("n1").store_id)
        with pytest.raises(PeerBusy):
            await raft.vote(VoteRequest(vote, None), peer)
        await cluster.raft("n1").initialize(cluster.members(*ALL))
        await cluster.leader()
        foreign = PeerIdentity("n1", "f" * 32)
        for call in (
            lambda: raft.vote(VoteRequest(vote, None), foreign),
            lambda: Inside(raft).service.heartbeat(HeartbeatRequest(vote.as_committed(), None, None, 500), foreign),
        ):
            with pytest.raises(NeedsRejoin):
                await call()
        with pytest.raises(IdentityError, match="speaks for"):
            await raft.vote(VoteRequest(Vote(LeaderId(7, "n3")), None), peer)
        assert raft.metrics().value.current_term < 7


@pytest.mark.claim("threat-T2")
async def test_unknown_nodes_are_admitted_only_while_there_is_no_leader() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await follower.wait(5).current_leader(leader.id)
        for raft in (leader, follower):
            assert Inside(raft).service.admits("n1")
            assert Inside(raft).service.admits("n3")
            assert not Inside(raft).service.admits("n9")
        for node_id in [name for name in cluster.rafts if name != follower.id]:
            await cluster.kill(node_id)
        await asyncio.sleep(1)
        # The follower may only be lagging, and the unknown node may be a leader that was added meanwhile.
        assert Inside(follower).service.admits("n9")


async def test_a_pristine_node_admits_every_authenticated_node() -> None:
    async with memory_cluster(0) as cluster:
        raft = await cluster.start("n1")
        assert Inside(raft).service.admits("n9")


@pytest.mark.claim("threat-T21")
async def test_an_impossibly_high_term_is_refused(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        other = next(name for name in cluster.rafts if name != leader.id)
        peer = PeerIdentity(other, cluster.raft(other).store_id, 1)
        vote = leader.metrics().value.vote
        for term in (vote.term + TERM_JUMP_MAX + 1, 2**62, 2**63 - 1):
            for _ in range(3):
                with pytest.raises(IdentityError, match="too high to come from elections"):
                    await leader.vote(VoteRequest(Vote(LeaderId(term, other), False), None), peer)
                with pytest.raises(IdentityError, match="too high to come from elections"):
                    await Inside(leader).service.heartbeat(
                        HeartbeatRequest(Vote(LeaderId(term, other), True), None, None, 500), peer
                    )
        await asyncio.sleep(2)
        assert leader.metrics().value.vote == vote
        assert len([record for record in caplog.records if "refused" in record.message]) == 1


async def test_the_current_leader_is_admitted_even_if_it_is_no_known_member() -> None:
    """The leader was added while this node was away, and is already heard on one connection. If its other connection
    were refused, this node would get heartbeats forever and never an entry."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await follower.wait(5).current_leader(leader.id)
        for node_id in [name for name in cluster.rafts if name != follower.id]:
            await cluster.kill(node_id)
        await asyncio.sleep(1)
        newer = Vote(LeaderId(follower.metrics().value.vote.term + 5, "n9"), True)
        await Inside(follower).service.heartbeat(
            HeartbeatRequest(newer, None, None, 500), PeerIdentity("n9", "9" * 32, 1)
        )
        assert not Inside(follower).service.admits("n8")
        assert Inside(follower).service.admits("n9")
