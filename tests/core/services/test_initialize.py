"""``initialize`` makes one cluster of fresh nodes, or changes nothing."""

import asyncio

import pytest
from cluster_steps import ALL, both_modes, mode

from raftkit_core.errors import (
    ConfigError,
    IdentityError,
    NotAllowed,
    NotInMembers,
    RaftError,
    StorageError,
    Unreachable,
)
from raftkit_core.storage.memory import MemoryLogStorage
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.entry import BLANK, MEMBERSHIP
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.vote import ZERO_LEADER_ID, ZERO_VOTE

pytestmark = pytest.mark.virtual_time

VOTERS = ("n1", "n2", "n3")


@pytest.mark.claim("api-initialized", "api-last-log-index", "api-initial-value", "openraft-initialization")
async def test_a_fresh_node_is_an_empty_learner_that_contacts_nobody() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        for node_id in ALL:
            metrics = cluster.raft(node_id).metrics().value
            assert (metrics.state, metrics.vote, metrics.last_log_id) == (ServerState.LEARNER, ZERO_VOTE, None)
            assert not await cluster.raft(node_id).is_initialized()
        await asyncio.sleep(5)
        assert cluster.hub.counts == {}, "nobody knows of anybody, so nobody speaks"


@pytest.mark.claim(
    "api-initialize-members",
    "api-id-current-term",
    "api-membership-config",
    "api-entrypayload",
    "openraft-initialization",
    "openraft-initialization-2",
    "openraft-initialization-3",
)
@both_modes
async def test_initialize_gives_every_node_the_same_first_entry_and_one_leader(single: bool) -> None:
    async with memory_cluster(3, initialize=False, config=mode(single)) as cluster:
        await cluster.raft("n1").initialize(cluster.members(*ALL))
        leader = await cluster.leader()
        await cluster.applied(1)
        for node_id in ALL:
            first, second = cluster.log(node_id)[:2]
            assert (first.log_id, first.kind, first.time_ms) == (LogId(ZERO_LEADER_ID, 0), MEMBERSHIP, 0)
            assert (second.index, second.kind) == (1, BLANK)
            metrics = cluster.raft(node_id).metrics().value
            assert metrics.membership.log_id == metrics.committed_membership.log_id == first.log_id
            assert metrics.membership.membership.voter_ids == ALL
            assert metrics.cluster_id == cluster.raft("n1").cluster_id is not None
        states = [cluster.raft(node_id).metrics().value.state for node_id in ALL]
        assert states.count(ServerState.LEADER) == 1
        assert states.count(ServerState.FOLLOWER) == 2
        assert {cluster.disk(node_id).vote for node_id in ALL} == {leader.metrics().value.vote}


async def test_initialize_records_the_store_id_of_every_member() -> None:
    async with memory_cluster(3) as cluster:
        nodes = cluster.raft("n2").metrics().value.membership.membership.nodes
        assert {node_id: node.store_id for node_id, node in nodes.items()} == {
            node_id: cluster.raft(node_id).store_id for node_id in ALL
        }


@pytest.mark.claim(
    "api-initialized",
    "api-initializeerror-notallowed",
    "api-initializeerror-notinmembers",
    "openraft-initialization",
    "openraft-initialization-2",
    "openraft-initialization-3",
    "threat-T3",
)
async def test_initialize_is_refused_without_the_node_itself_twice_and_with_a_member_of_another_cluster() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        n1, n2, n3 = (cluster.raft(node_id) for node_id in VOTERS)
        with pytest.raises(NotInMembers):
            await n1.initialize(cluster.members("n2"))
        with pytest.raises(ConfigError):
            await n1.initialize(["n1", "n2"])
        assert not await n1.is_initialized()
        assert n1.cluster_id is None
        await n1.initialize(cluster.members("n1", "n2"))
        await cluster.leader("n1", "n2")
        for raft in (n1, n2):
            with pytest.raises(NotAllowed, match="last log"):
                await raft.initialize(cluster.members("n1", "n2"))
        with pytest.raises((NotAllowed, IdentityError), match="belongs to cluster"):
            await n3.initialize(cluster.members("n2", "n3"))
        assert n1.cluster_id == n2.cluster_id
        assert n3.cluster_id != n1.cluster_id


@pytest.mark.claim("api-initialize-members")
async def test_initialize_changes_nothing_until_every_member_answers() -> None:
    async with memory_cluster(2, initialize=False) as cluster:
        with pytest.raises(Unreachable, match="n3"):
            await cluster.raft("n1").initialize(cluster.members(*ALL))
        assert cluster.raft("n1").cluster_id is None
        await cluster.start("n3")
        await cluster.raft("n1").initialize(cluster.members(*ALL))
        await cluster.leader()


async def test_simultaneous_calls_with_the_same_members_make_one_cluster() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        members = cluster.members(*ALL)
        results = await asyncio.gather(*(outcome(cluster.raft(node_id).initialize(members)) for node_id in ALL))
        assert all(result is None or isinstance(result, NotAllowed) for result in results)
        leader = await cluster.leader()
        assert len({cluster.raft(node_id).cluster_id for node_id in ALL}) == 1
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        assert len({str(cluster.log(node_id)) for node_id in ALL}) == 1


async def test_simultaneous_calls_with_different_members_never_mix_clusters() -> None:
    async with memory_cluster(3, initialize=False) as cluster:
        await asyncio.gather(
            outcome(cluster.raft("n1").initialize(cluster.members("n1", "n2"))),
            outcome(cluster.raft("n3").initialize(cluster.members("n2", "n3"))),
        )
        await asyncio.sleep(5)
        clusters = {node_id: cluster.raft(node_id).cluster_id for node_id in ALL}
        assert clusters["n1"] != clusters["n3"]
        leaders = {cluster.raft(node_id).current_leader() for node_id in ALL if clusters[node_id] == clusters["n2"]}
        assert len(leaders - {None}) <= 1


async def test_initialize_can_be_repeated_after_a_crash_before_the_first_entry() -> None:

    class DiesOnce(MemoryLogStorage):
        """Fails right after it has saved that ``n1`` belongs to a cluster."""

        async def save_identity(self, identity: StoreIdentity) -> None:
            is_new = self.disk.identity is not None and self.disk.identity.cluster_id is None
            await super().save_identity(identity)
            if self.disk.name == "n1" and is_new and identity.cluster_id is not None:
                raise StorageError("the power is gone")

    async with memory_cluster(3, initialize=False, storage=DiesOnce) as cluster:
        with pytest.raises(RaftError, match="the power is gone"):
            await cluster.raft("n1").initialize(cluster.members(*ALL))
        assert cluster.disk("n1").identity is not None
        cluster_id = cluster.disk("n1").identity.cluster_id
        assert cluster_id is not None
        raft = await cluster.restart("n1")
        assert raft.cluster_id == cluster_id
        assert not await raft.is_initialized()
        with pytest.raises(NotAllowed, match="belongs to cluster"):
            await raft.initialize(cluster.members("n1"))
        await raft.initialize(cluster.members(*ALL))
        assert raft.cluster_id == cluster_id
        await cluster.leader()
