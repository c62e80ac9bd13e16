"""Voters are added, removed and replaced while the cluster works."""

import asyncio

import pytest
from cluster_steps import both_modes, last_index, mode, names, write, write_through_any

from raftkit_core.config import Config
from raftkit_core.errors import (
    ChangeMembershipError,
    ConfigError,
    EmptyMembership,
    InProgress,
    LearnerNotFound,
    QuorumWouldBeLost,
)
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.entry import MEMBERSHIP
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.membership import (
    AddVoterIds,
    ChangeMembers,
    Node,
    RemoveNodes,
    RemoveVoters,
    ReplaceAllVoters,
    SetNodes,
)
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time

VOTERS = ("n1", "n2", "n3")
CASES = [
    ("1", ReplaceAllVoters, "23"),
    ("1", ReplaceAllVoters, "234"),
    ("12", ReplaceAllVoters, "23"),
    ("12", ReplaceAllVoters, "1"),
    ("12", ReplaceAllVoters, "2"),
    ("12", ReplaceAllVoters, "3"),
    ("123", ReplaceAllVoters, "4"),
    ("123", ReplaceAllVoters, "456"),
    ("12345", ReplaceAllVoters, "1234"),
    ("1", AddVoterIds, "12"),
    ("1", AddVoterIds, "23"),
    ("12", AddVoterIds, ""),
    ("123", RemoveVoters, "12"),
    ("123", RemoveVoters, "4"),
    ("123", RemoveVoters, ""),
    ("123", RemoveVoters, "24"),
]


def term_of(raft: Raft) -> int:
    return raft.metrics().value.current_term


@pytest.mark.claim(
    "api-addvoterids-ids",
    "api-replaceallvoters-ids",
    "api-removenodes-ids",
    "api-emptymembership",
    "api-learnernotfound",
    "openraft-change-membership-3",
)
async def test_impossible_changes_are_refused_and_an_unchanged_set_is_accepted() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        before = leader.metrics().value.last_log_index
        cases: list[tuple[ChangeMembers | list[NodeId], type[Exception]]] = [
            ([], EmptyMembership),
            (["n1", "n2", "n9"], LearnerNotFound),
            (AddVoterIds(("n9",)), LearnerNotFound),
            (RemoveNodes(("n1",)), LearnerNotFound),
        ]
        for change, error in cases:
            with pytest.raises(error):
                await leader.change_membership(change)
        for bad in ("", "a/b", "x" * 64):
            with pytest.raises(ChangeMembershipError):
                await leader.add_learner(bad, cluster.address("n1"))
        with pytest.raises(ConfigError):
            await leader.add_learner("n4", Node("nonsense"))
        assert leader.metrics().value.last_log_index == before, "nothing entered the log"
        same = await leader.change_membership(VOTERS)
        assert same.membership is not None
        assert same.membership.voter_ids == VOTERS
        assert not same.membership.is_joint


@pytest.mark.claim("api-inprogress", "openraft-add-learner-4")
async def test_a_second_change_is_refused_while_the_first_is_in_progress() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.latency = 0.05
        first = asyncio.ensure_future(leader.change_membership(["n1", "n2"]))
        await asyncio.sleep(0)
        with pytest.raises(InProgress):
            await leader.change_membership(VOTERS)
        assert (await first).membership.voter_ids == ("n1", "n2")


@pytest.mark.claim("rule-reachable-voters-could")
async def test_a_change_that_would_lose_the_quorum_needs_force() -> None:
    async with memory_cluster(1, ["n2", "n3"]) as cluster:
        leader = cluster.raft("n1")
        for node_id in ("n2", "n3"):
            await cluster.kill(node_id)
        await asyncio.sleep(2)
        with pytest.raises(QuorumWouldBeLost, match="n2, n3"):
            await leader.change_membership(["n1", "n2", "n3"])
        await leader.client_write(Put("still", b"writable"))


@pytest.mark.slow
@pytest.mark.claim(
    "api-change-membership-changes",
    "openraft-removed-follower",
    "openraft-change-membership-cases",
    "openraft-add-remove-follower",
    "openraft-remove-leader-3",
)
@both_modes
@pytest.mark.parametrize(("before", "kind", "change"), CASES)
async def test_a_change_ends_in_the_new_voters_with_a_leader_among_them(
    before: str, kind: type[ChangeMembers], change: str, single: bool
) -> None:
    old = set(names(before))
    wanted = set(names(change))
    if kind is ReplaceAllVoters:
        new = wanted
    elif kind is AddVoterIds:
        new = old | wanted
    else:
        new = old - wanted
    config = Config(single_term_leader=single)
    async with memory_cluster(sorted(old), sorted((new | wanted) - old), config=config) as cluster:
        await write_through_any(cluster, 10)
        leader = await cluster.leader()
        term, index = leader.metrics().value.current_term, last_index(leader)
        await leader.change_membership(kind(tuple(sorted(wanted))))
        written = [entry for entry in cluster.log(leader.id) if entry.index > index and entry.kind == MEMBERSHIP]
        assert len(written) == (1 if new == old else 2)
        new_leader = await cluster.leader(*sorted(new))
        assert (new_leader.id == leader.id) == (leader.id in new)
        assert (new_leader.metrics().value.current_term > term) == (leader.id not in new)
        await new_leader.wait(5).voter_ids(new)
        removed = old - new
        await asyncio.sleep(3)  # until the leader has stopped replicating to the removed nodes
        ends = {node_id: len(cluster.log(node_id)) for node_id in removed}
        last = 0
        for number in range(10):
            last = (await new_leader.write(Put(f"late{number}", b"v"))).log_id.index
        await cluster.applied(last, *sorted(new))
        for node_id in removed:
            assert cluster.raft(node_id).metrics().value.state is not ServerState.LEADER
            assert len(cluster.log(node_id)) == ends[node_id]


@pytest.mark.slow
@pytest.mark.claim("rule-removed-leader-commits", "openraft-add-learner-5", "openraft-remove-leader-2")
@both_modes
async def test_a_leader_that_removes_itself_becomes_a_learner_and_the_new_voters_elect_another(single: bool) -> None:
    async with memory_cluster(2, ["n3", "n4", "n5"], config=mode(single)) as cluster:
        leader = await cluster.leader()
        term = term_of(leader)
        kept = "n2" if leader.id == "n1" else "n1"
        await leader.change_membership([kept, "n4", "n5"])
        new_set = [kept, "n4", "n5"]
        new_leader = await cluster.leader(*new_set)
        assert term_of(new_leader) > term
        members = new_leader.metrics().value.membership.membership
        assert (members.voter_ids, members.learner_ids) == (tuple(new_set), ("n3",))
        index = (await new_leader.client_write(Put("a", b"1"))).log_id.index
        await cluster.applied(index, *new_set, "n3")
        await leader.wait(5).state(ServerState.LEARNER)


@pytest.mark.claim("openraft-remove-leader")
async def test_a_leader_turned_into_a_learner_transfers_leadership() -> None:
    async with memory_cluster(2, ["n3"]) as cluster:
        leader = await cluster.leader()
        other = "n2" if leader.id == "n1" else "n1"
        await leader.change_membership([other, "n3"], retain=True)
        await asyncio.sleep(1)
        assert leader.metrics().value.state is ServerState.LEARNER
        assert leader.current_leader() in (other, "n3")
        await cluster.raft(other).write(Put("a", b"1"))


@pytest.mark.claim("openraft-change-membership-4")
async def test_a_voter_turned_into_a_learner_still_receives_writes() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        turned = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        await leader.change_membership(RemoveVoters((turned,)), retain=True)
        await cluster.raft(turned).wait(5).state(ServerState.LEARNER)
        index = await write_through_any(cluster, 5)
        await cluster.applied(index, turned)


@pytest.mark.slow
@pytest.mark.claim("openraft-leader-metrics")
async def test_a_removed_follower_becomes_a_learner_and_starts_no_election() -> None:
    async with memory_cluster(5) as cluster:
        leader = await cluster.leader()
        removed = next(node_id for node_id in names("12345") if node_id != leader.id)
        await leader.change_membership(RemoveVoters((removed,)))
        await cluster.raft(removed).wait(5).state(ServerState.LEARNER)
        term = leader.metrics().value.current_term
        await asyncio.sleep(10)
        assert leader.metrics().value.current_term == term
        replication = leader.metrics().value.replication
        assert replication is not None
        assert removed not in replication


@pytest.mark.slow
@pytest.mark.claim("openraft-commit-joint-config-2", "openraft-remove-unreachable-follower")
async def test_an_unreachable_follower_can_be_removed_and_starts_no_election_when_it_returns() -> None:
    async with memory_cluster(5) as cluster:
        leader = await cluster.leader()
        removed = next(node_id for node_id in names("54321") if node_id != leader.id)
        cluster.hub.isolate(removed)
        await leader.change_membership(RemoveVoters((removed,)))
        await asyncio.sleep(3)
        index = await write(leader, 10)
        term = leader.metrics().value.current_term
        cluster.hub.heal()
        await asyncio.sleep(8)
        assert cluster.log(removed)[-1].index < index
        assert leader.metrics().value.state is ServerState.LEADER
        assert leader.metrics().value.current_term == term


@pytest.mark.claim("api-setnodes-id")
async def test_a_changed_address_is_used_at_once() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        moved = next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id)
        await leader.change_membership(SetNodes({moved: cluster.address("nowhere")}))
        index = await write(leader, 3)
        await asyncio.sleep(2)
        assert cluster.log(moved)[-1].index < index
        await leader.change_membership(SetNodes({moved: cluster.address(moved)}))
        await cluster.applied(await write(leader, 3))


async def test_a_change_requested_on_a_follower_is_done_by_the_leader() -> None:
    from raftkit_core.types.operations import AddLearner, ChangeMembership, TransferLeader

    async with memory_cluster(3) as cluster:
        await cluster.start("n4")
        leader = await cluster.leader("n1", "n2", "n3")
        follower = cluster.raft(next(node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id))
        added = await follower.call(AddLearner("n4", cluster.address("n4")))
        assert "n4" in added.membership.nodes
        changed = await follower.call(ChangeMembership(AddVoterIds(("n4",))))
        assert changed.membership.voter_ids == ("n1", "n2", "n3", "n4")
        assert (await follower.call(TransferLeader("n4"))).leader == "n4"
        assert (await cluster.leader()).id == "n4"


@pytest.mark.claim("openraft-concurrent-write-and-add-learner")
async def test_a_cluster_grows_from_one_to_five_voters_during_writes() -> None:
    async with memory_cluster(1) as cluster:
        for number in range(2, 6):
            await cluster.start(f"n{number}")
        leader = cluster.raft("n1")
        done = asyncio.Event()
        acknowledged: list[str] = []

        async def writer() -> None:
            while not done.is_set():
                key = f"k{len(acknowledged)}"
                await leader.write(Put(key, b"v"))
                acknowledged.append(key)
                await asyncio.sleep(0.001)

        writing = asyncio.ensure_future(writer())
        for number in range(2, 6):
            await leader.add_learner(f"n{number}", cluster.address(f"n{number}"))
            await leader.change_membership(AddVoterIds((f"n{number}",)))
        done.set()
        await writing
        await cluster.applied(last_index(leader))
        assert acknowledged
        for node_id in names("12345"):
            machine = cluster.raft(node_id).machine
            assert all(machine.query(Get(key)) for key in acknowledged)


@pytest.mark.claim("openraft-lagging-network-write", "openraft-issue-471-adding-learner-uses-uninit-leader-metrics")
async def test_writes_and_changes_survive_a_network_with_uneven_delays() -> None:
    async with memory_cluster(1) as cluster:
        leader = cluster.raft("n1")
        calls = 0

        def uneven(*_: object) -> float:
            nonlocal calls
            calls += 1
            return (calls * 7 % 11) / 200

        cluster.hub.pre_hook = uneven
        for node_id in ("n2", "n3"):
            await cluster.start(node_id)
            await leader.add_learner(node_id, cluster.address(node_id))
        await leader.client_write(Put("a", b"1"), timeout=20)
        await leader.change_membership(["n1", "n2", "n3"])
        done = await leader.client_write(Put("b", b"2"), timeout=20)
        await cluster.applied(done.log_id.index)
        assert len({str(cluster.log(node_id)) for node_id in ("n1", "n2", "n3")}) == 1


@pytest.mark.claim("openraft-change-membership")
async def test_after_a_change_all_members_report_it_as_committed_and_effective() -> None:
    async with memory_cluster(3, ["n4", "n5"]) as cluster:
        leader = await cluster.leader()
        everybody = ("n1", "n2", "n3", "n4", "n5")
        done = await leader.change_membership(everybody)
        await cluster.applied(done.log_id.index)
        for raft in cluster.rafts.values():
            metrics = await raft.wait(2).metrics(lambda m: m.committed == done.log_id, "the commit")
            assert metrics.membership == metrics.committed_membership
            assert (metrics.membership.log_id, metrics.membership.membership.voter_ids) == (done.log_id, everybody)
