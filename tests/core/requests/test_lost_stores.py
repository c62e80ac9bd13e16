"""Nodes that lost their data neither vote nor begin a second cluster."""

import asyncio

import pytest
from cluster_steps import ALL

from raftkit_core.admin.status import OtherCluster
from raftkit_core.errors import IdentityError, NeedsRejoin, NotAllowed, QuorumNotEnough, Unreachable
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


async def lose(cluster: MemoryCluster, *node_ids: str) -> None:
    """Restart these nodes with empty disks."""
    for node_id in node_ids:
        await cluster.kill(node_id)
        cluster.wipe(node_id)
    for node_id in node_ids:
        await cluster.start(node_id)


async def hears_of_its_cluster(cluster: MemoryCluster, node_id: str) -> None:
    await cluster.raft(node_id).wait(5).metrics(lambda m: m.needs_rejoin is not None, "to be called by its cluster")


@pytest.mark.claim("fault-D13", "api-defensive-4", "openraft-follower-clear-restart-recover", "threat-T22")
async def test_a_wiped_voter_does_not_count_towards_a_quorum() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        wiped, other = [node_id for node_id in ALL if node_id != leader.id]
        for number in range(5):
            await leader.client_write(Put(f"k{number}", b"v"))
        await cluster.kill(wiped)
        cluster.wipe(wiped)
        await cluster.start(wiped)
        await cluster.kill(other)
        await asyncio.sleep(1)
        with pytest.raises(QuorumNotEnough, match="1 of 3"):
            await leader.client_write(Put("lost", b"v"))


@pytest.mark.claim(
    "fault-D13", "openraft-feature-loosen-follower-log-revert", "openraft-follower-clear-restart-recover"
)
async def test_a_wiped_voter_is_taken_back_as_a_new_member() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        wiped = next(node_id for node_id in ALL if node_id != leader.id)
        await cluster.kill(wiped)
        cluster.wipe(wiped)
        await cluster.start(wiped)
        await leader.client_write(Put("a", b"1"))
        await asyncio.sleep(1)
        assert cluster.raft(wiped).cluster_id is None, "its store is not the one the membership names"
        await leader.change_membership([node_id for node_id in ALL if node_id != wiped])
        await leader.add_learner(wiped, cluster.address(wiped))
        await leader.change_membership(ALL)
        await leader.client_write(Put("b", b"2"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        assert cluster.log(wiped)[0].index == 0
        assert (leader.metrics().value.state, leader.metrics().value.current_term) == (ServerState.LEADER, 1)
        assert cluster.raft(wiped).machine.query(Get("a")).value == b"1"


@pytest.mark.claim("openraft-leader-restart-clears-state")
async def test_a_wiped_leader_can_neither_initialize_nor_lead() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.kill(leader.id)
        cluster.wipe(leader.id)
        raft = await cluster.start(leader.id)
        refused = await outcome(raft.initialize(cluster.members(*ALL)))
        assert isinstance(refused, NotAllowed | IdentityError)
        raft.trigger().elect()
        await asyncio.sleep(5)
        assert raft.metrics().value.state is not ServerState.LEADER
        others = [node_id for node_id in ALL if node_id != leader.id]
        assert (await cluster.leader(*others)).id in others


async def test_a_wiped_node_cannot_initialize_while_its_cluster_runs() -> None:
    async with memory_cluster(3) as cluster:
        await lose(cluster, "n1")
        await hears_of_its_cluster(cluster, "n1")
        with pytest.raises(NeedsRejoin, match=r"n1 must not bootstrap a cluster: n\d belongs to cluster") as refused:
            await cluster.raft("n1").initialize(cluster.members("n1"))
        assert refused.value.hint == "ask a node that has the data: raftkit -e URL member rejoin n1"


async def test_wiped_nodes_learn_of_their_cluster_from_each_other() -> None:
    async with memory_cluster(3) as cluster:
        await lose(cluster, "n1", "n2")
        await hears_of_its_cluster(cluster, "n2")  # n3 cannot win an election, but it asks n2 for a vote
        await cluster.kill("n3")
        await lose(cluster, "n1")
        with pytest.raises(NeedsRejoin, match="n2 must not bootstrap a cluster"):
            await cluster.raft("n1").initialize(cluster.members("n1", "n2"))


async def test_a_wiped_node_remembers_its_cluster_over_a_restart_until_it_joins_again() -> None:
    async with memory_cluster(3) as cluster:
        await lose(cluster, "n1")
        await hears_of_its_cluster(cluster, "n1")
        for node_id in ("n1", "n2", "n3"):
            await cluster.kill(node_id)
        alone = await cluster.start("n1")
        with pytest.raises(NeedsRejoin):
            await alone.initialize(cluster.members("n1"))
        for node_id in ("n2", "n3"):
            await cluster.start(node_id)
        leader = await cluster.leader("n2", "n3")
        await leader.change_membership({"n2", "n3"})
        await leader.add_learner("n1", cluster.address("n1"))
        await leader.change_membership({"n1", "n2", "n3"})
        await cluster.leader()
        assert alone.metrics().value.needs_rejoin is None
        assert (alone.cluster_id, alone.metrics().value.membership.membership.voter_ids) == (
            leader.cluster_id,
            ("n1", "n2", "n3"),
        )


async def test_a_node_that_was_only_asked_for_its_identity_may_begin_a_cluster() -> None:
    """A node is only asked for its identity if, for example, adding it to another cluster failed."""
    async with memory_cluster(1) as cluster:
        free = await cluster.start("n2")
        request = Inside(cluster.raft("n1")).service.local_hello("n2")
        assert (await Inside(free).service.hello(request)).cluster_id is None
        await free.initialize(cluster.members("n2"))
        await free.write(Put("k", b"v"))


async def test_a_member_without_a_recorded_store_joins_with_any_store() -> None:
    async with memory_cluster(1) as cluster:
        leader = cluster.raft("n1")
        await leader.write(Put("k", b"v"))
        with pytest.raises(Unreachable):
            await leader.add_learner("n2", cluster.address("n2"))
        await leader.add_learner("n2", cluster.address("n2"), bind=False, blocking=False)
        await cluster.start("n2")
        await cluster.applied(leader.metrics().value.last_log_id.index)
        await lose(cluster, "n2")
        await cluster.applied(leader.metrics().value.last_log_id.index)
        await leader.change_membership({"n1", "n2"})
        assert leader.metrics().value.membership.membership.nodes["n2"].store_id == cluster.raft("n2").store_id
        assert (await cluster.raft("n2").read(Get("k"))).value == b"v"
        await asyncio.sleep(5)
        assert cluster.raft("n2").fatal is None


async def test_a_node_that_missed_the_replacement_of_a_store_follows_its_new_leader() -> None:
    """Until the lagging node has caught up, its membership names the old store of the replaced node."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await cluster.start("n4")
        await leader.add_learner("n4", cluster.address("n4"))
        await cluster.stop("n4")
        replaced = next(node_id for node_id in ALL if node_id != leader.id)
        await lose(cluster, replaced)
        await leader.change_membership([node_id for node_id in ALL if node_id != replaced], retain=False)
        await leader.add_learner(replaced, cluster.address(replaced))
        await leader.change_membership(ALL)
        await leader.transfer_leader(replaced)
        await cluster.raft(replaced).write(Put("k", b"v"))
        late = await cluster.start("n4")
        await late.wait(20).applied_index_at_least(cluster.raft(replaced).metrics().value.last_log_id.index)


@pytest.mark.slow
@pytest.mark.parametrize("knows_commit", [True, False])
async def test_three_of_five_elect_a_leader_although_one_missed_the_rejoin_of_the_others(knows_commit: bool) -> None:
    async with memory_cluster(5) as cluster:
        await (await cluster.leader()).transfer_leader("n1")
        leader, everybody = cluster.raft("n1"), set(cluster.rafts)
        await cluster.kill("n5")
        for node_id in ("n3", "n4"):
            await lose(cluster, node_id)
            await leader.change_membership(everybody - {node_id})
            await leader.add_learner(node_id, cluster.address(node_id))
            await leader.change_membership(everybody)
        await cluster.applied((await leader.write(Put("k", b"v"))).log_id.index, "n3", "n4")
        for node_id in ("n1", "n2"):
            await cluster.kill(node_id)
        for node_id in () if knows_commit else ("n3", "n4"):
            await cluster.kill(node_id)
            cluster.disk(node_id).committed = None
            await cluster.start(node_id)
        late = await cluster.start("n5")
        assert (await late.read(Get("k"), timeout=20)).value == b"v"


@pytest.mark.slow
async def test_both_sides_raise_an_alarm_while_a_wiped_founder_has_a_second_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with memory_cluster(3) as cluster:
        first = (await cluster.leader()).cluster_id
        for node_id in ALL:
            await cluster.kill(node_id)
        cluster.wipe("n1")
        founder = await cluster.start("n1")
        await founder.initialize(cluster.members("n1"))
        for node_id in ("n2", "n3"):
            await cluster.start(node_id)
        leader = await cluster.leader("n2", "n3")
        await asyncio.sleep(30)
        assert (await leader.status()).other_clusters == [OtherCluster(node="n1", cluster_id=founder.cluster_id)]
        assert OtherCluster(node=leader.id, cluster_id=first) in (await founder.status()).other_clusters
        assert [event.kind for event in leader.events()].count("split") == 1
        alarms = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
        for raft, other in ((leader, founder), (founder, leader)):
            words = f"it belongs to {raft.cluster_id}, {other.id} to {other.cluster_id}"
            assert (
                sum(alarm.startswith(f"node {raft.id} sees two clusters") and words in alarm for alarm in alarms) == 1
            )
        await lose(cluster, "n1")
        await asyncio.sleep(11)
        assert (await leader.status()).other_clusters == []
