"""A joint configuration needs both quorums, and the leader always leaves it."""

import asyncio
from typing import Any

import pytest
from cluster_steps import last_index, names

from raftkit_core.errors import RaftError
from raftkit_core.network.disturbances import DROP
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.entry import MEMBERSHIP, Entry, decode_membership, encode_membership
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import AddVoterIds, Membership, ReplaceAllVoters
from raftkit_core.types.vote import ZERO_LEADER_ID

pytestmark = pytest.mark.virtual_time


def voters(raft: Raft) -> tuple[tuple[NodeId, ...], ...]:
    return raft.metrics().value.committed_membership.membership.configs


@pytest.mark.claim("openraft-commit-joint-config", "openraft-commit-joint-config-2")
async def test_a_joint_entry_does_not_commit_without_a_quorum_of_the_new_voters() -> None:
    async with memory_cluster(1, ["n2", "n3"]) as cluster:
        leader = cluster.raft("n1")
        committed = leader.metrics().value.committed
        cluster.hub.isolate("n2")
        cluster.hub.isolate("n3")
        pending = asyncio.ensure_future(leader.change_membership(["n1", "n2", "n3"], force=True, timeout=1.0))
        await asyncio.wait([pending])
        assert pending.exception() is not None
        assert leader.metrics().value.committed == committed
        assert leader.metrics().value.membership.membership.is_joint
        cluster.hub.heal()
        done = None
        for _ in range(10):
            done = await outcome((await cluster.leader()).change_membership(["n1", "n2", "n3"]))
            if not isinstance(done, RaftError):
                break
            await asyncio.sleep(0.5)
        assert done is not None
        assert done.membership.configs == (("n1", "n2", "n3"),)


@pytest.mark.claim("openraft-commit-joint-config-2", "openraft-removed-follower")
async def test_a_joint_entry_does_not_commit_without_a_quorum_of_the_old_voters() -> None:
    async with memory_cluster(3, ["n4", "n5"]) as cluster:
        leader = await cluster.leader()
        rest = [node_id for node_id in ("n1", "n2", "n3") if node_id != leader.id]
        for node_id in rest:
            cluster.hub.isolate(node_id)
        committed = leader.metrics().value.committed
        pending = asyncio.ensure_future(leader.change_membership([leader.id, "n4", "n5"], force=True, timeout=0.4))
        await asyncio.wait([pending])
        assert pending.exception() is not None
        assert leader.metrics().value.committed == committed


@pytest.mark.claim("openraft-commit-joint-config-2")
async def test_a_joint_entry_to_isolated_voters_does_not_commit() -> None:
    async with memory_cluster(5) as cluster:
        leader = await cluster.leader()
        kept = [leader.id, *[node_id for node_id in cluster.rafts if node_id != leader.id][:2]]
        gone = [node_id for node_id in cluster.rafts if node_id not in kept]
        for node_id in gone:
            cluster.hub.isolate(node_id)
        done = await leader.change_membership(kept, retain=True)
        assert done.membership is not None
        assert done.membership.configs == (tuple(sorted(kept)),)
        pending = await outcome(leader.change_membership([kept[2], *gone], force=True, timeout=0.4))
        assert isinstance(pending, RaftError)
        assert leader.metrics().value.committed == done.log_id
        assert leader.metrics().value.membership.membership.is_joint


@pytest.mark.claim("openraft-new-leader-auto-commit-uniform-config", "openraft-change-if-precondition")
async def test_a_joint_configuration_found_at_the_start_is_left_by_the_leader() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        joint = Membership.of([["n1"], ["n1", "n2"]], cluster.raft("n1").metrics().value.membership.membership.nodes)
        await cluster.applied(last_index(cluster.raft("n1")))
        for node_id in ("n1", "n2"):
            await cluster.kill(node_id)
            disk = cluster.disk(node_id)
            at = LogId(disk.entries[-1].log_id.leader_id, disk.entries[-1].index + 1)
            assert at.leader_id != ZERO_LEADER_ID
            disk.entries.append(Entry(at, disk.entries[-1].time_ms, MEMBERSHIP, encode_membership(joint)))
        for node_id in ("n1", "n2"):
            await cluster.start(node_id)
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await asyncio.sleep(3)
        assert leader.metrics().value.membership.membership.configs == (("n1", "n2"),)


@pytest.mark.claim("rule-leader-leaves-joint")
async def test_the_next_leader_leaves_the_joint_configuration_of_a_dead_one() -> None:
    async with memory_cluster(3, ["n4"]) as cluster:
        leader = await cluster.leader()
        staying = [node_id for node_id in names("123") if node_id != leader.id]

        def lose_the_second_step(_src: NodeId, _dst: NodeId, kind: str, message: Any) -> str | None:
            members = (
                [entry for entry in message.entries if entry.kind == MEMBERSHIP] if kind == "append_entries" else []
            )
            return DROP if any(not decode_membership(entry.payload).is_joint for entry in members) else None

        cluster.hub.pre_hook = lose_the_second_step
        changing = asyncio.ensure_future(outcome(leader.change_membership((*staying, "n4"))))
        await cluster.eventually(lambda: len(voters(leader)) == 2, "the first step")
        await cluster.kill(leader.id)
        await changing
        cluster.hub.pre_hook = None
        successor = await cluster.leader()
        assert len(voters(successor)) == 2
        await cluster.eventually(lambda: len(voters(successor)) == 1, "the joint configuration to be left", timeout=3)
        assert voters(successor) == ((*staying, "n4"),)
        said = [event.message for event in successor.events() if event.kind == "membership"]
        assert said[-1] == f"{successor.id} sees voters {', '.join((*staying, 'n4'))}, learners {leader.id}"


@pytest.mark.claim("rule-leader-leaves-joint")
@pytest.mark.parametrize("retain", [False, True])
@pytest.mark.slow
async def test_a_late_second_step_does_not_undo_a_later_change(retain: bool) -> None:
    """The leader has left the joint configuration, and somebody else has changed the voters since."""
    async with memory_cluster(3, names("45")) as cluster:
        leader = await cluster.leader()
        leaving = next(node_id for node_id in names("123") if node_id != leader.id)
        staying = tuple(node_id for node_id in names("1234") if node_id != leaving)
        change = ReplaceAllVoters(staying)
        first = await leader._services.members._change(change, retain=retain, force=False, timeout=5)
        await leader.change_membership(AddVoterIds(("n5",)), retain=True)
        await cluster.eventually(lambda: len(voters(leader)) == 1, "the joint configuration to be left")
        done = await leader._services.members._leave_joint(first, change, retain=retain, force=False, timeout=5)
        assert done.membership is not None
        assert done.membership.configs == voters(leader) == ((*staying, "n5"),)
        assert (leaving in done.membership.nodes) is retain
