"""Nodes are added as learners, bound to their stores, and catch up."""

import asyncio
from typing import Any

import pytest
from cluster_steps import last_index, others, write_through_any, write_together

from raftkit_core.config import Config
from raftkit_core.errors import ChangeMembershipError, RaftError, RPCTimeout, Unreachable
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.disturbances import DROP
from raftkit_core.network.memory import MemoryNetwork
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import AddNodes, ChangeMembers, Node, ReplaceAllNodes, SetNodes
from raftkit_core.types.messages import HelloResponse
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.operations import AddLearner

pytestmark = pytest.mark.virtual_time


@pytest.mark.claim("api-add-learner-id", "openraft-add-learner")
async def test_add_learner_returns_when_the_learner_has_caught_up() -> None:
    async with memory_cluster(1, config=Config(replication_lag_threshold=0)) as cluster:
        index = await write_through_any(cluster, 300)
        await cluster.start("n2")
        done = await cluster.raft("n1").add_learner("n2", cluster.address("n2"))
        assert done.membership is not None
        assert done.membership.learner_ids == ("n2",)
        assert cluster.log("n2")[-1].index >= index
        assert cluster.raft("n2").metrics().value.state is ServerState.LEARNER


class Loans(SimpleStateMachine):
    state_type = Any
    apply = get_state = set_state = lambda *_: None


@pytest.mark.parametrize(("ours", "theirs"), [(Loans, KvStateMachine), (KvStateMachine, Loans)])
async def test_a_new_node_with_another_state_machine_is_refused(ours, theirs) -> None:
    async with memory_cluster(1, machine=ours) as cluster:
        await cluster.start("n2", machine=theirs)
        with pytest.raises(RaftError, match=f"n2 runs the state machine {theirs.name}, and n1 runs {ours.name}"):
            await cluster.raft("n1").add_learner("n2", cluster.address("n2"))
        assert cluster.raft("n1").metrics().value.membership.membership.learner_ids == ()


@pytest.mark.claim("api-add-learner-id", "openraft-add-learner")
async def test_adding_a_known_node_again_keeps_the_membership() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        leader = cluster.raft("n1")
        before = leader.metrics().value.membership.membership
        index = last_index(leader)
        for node_id in ("n1", "n2"):
            await leader.add_learner(node_id, cluster.address(node_id))
        assert leader.metrics().value.membership.membership == before
        assert last_index(leader) == index + 2


@pytest.mark.claim("api-add-learner-id", "openraft-add-learner-2")
async def test_add_learner_without_blocking_returns_before_anything_is_replicated() -> None:
    async with memory_cluster(1) as cluster:
        await cluster.start("n2")
        leader = cluster.raft("n1")
        hello_done = asyncio.ensure_future(leader.add_learner("n2", cluster.address("n2"), blocking=False))
        await asyncio.sleep(0)
        await hello_done
        replication = leader.metrics().value.replication
        assert replication is not None
        assert "n2" in replication


@pytest.mark.claim("openraft-add-learner-2")
async def test_a_node_that_does_not_answer_is_added_only_with_bind_false() -> None:
    async with memory_cluster(1) as cluster:
        leader = cluster.raft("n1")
        with pytest.raises(Unreachable, match="n2"):
            await leader.add_learner("n2", cluster.address("n2"))
        await leader.add_learner("n2", cluster.address("n2"), blocking=False, bind=False)
        assert leader.metrics().value.membership.membership.nodes["n2"].store_id is None
        await write_through_any(cluster, 3)
        await cluster.start("n2")
        with pytest.raises(ChangeMembershipError):
            await leader.add_learner("bad id", cluster.address("n3"))


async def test_a_learner_s_store_id_is_recorded_before_it_becomes_a_voter() -> None:
    async with memory_cluster(1) as cluster:
        await cluster.start("n2")
        leader = cluster.raft("n1")
        await leader.add_learner("n2", cluster.address("n2"), blocking=False, bind=False)
        await leader.change_membership(["n1", "n2"], force=True)
        assert leader.metrics().value.membership.membership.nodes["n2"].store_id == cluster.raft("n2").store_id


@pytest.mark.claim("openraft-replication-1-voter-to-isolated-learner")
async def test_an_isolated_learner_delays_no_commit() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        cluster.hub.isolate("n2")
        index = await write_through_any(cluster, 20)
        assert cluster.raft("n1").metrics().value.applied_index == index
        cluster.hub.heal()
        await cluster.applied(index)


@pytest.mark.claim("openraft-add-learner-3")
async def test_set_nodes_adds_unknown_nodes_as_learners() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        await cluster.start("n4")
        leader = cluster.raft("n1")
        known = leader.metrics().value.membership.membership.nodes["n2"]
        await leader.change_membership(SetNodes({"n2": known, **cluster.members("n4")}))
        assert leader.metrics().value.membership.membership.learner_ids == ("n2", "n4")


@pytest.mark.claim("openraft-change-membership-2", "openraft-issue-584-replication-state-reverted")
async def test_promoting_a_learner_keeps_its_replication_progress() -> None:
    async with memory_cluster(1, config=Config(replication_lag_threshold=0)) as cluster:
        leader = cluster.raft("n1")
        await write_together(leader, 500)
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"))
        before = (leader.metrics().value.replication or {})["n2"].matching
        done = await leader.change_membership(["n1", "n2"])
        after = (leader.metrics().value.replication or {})["n2"].matching
        assert index_of(before) <= index_of(after)
        await cluster.applied(done.log_id.index)
        assert cluster.log("n1") == cluster.log("n2")


@pytest.mark.parametrize("kind", [AddNodes, SetNodes, ReplaceAllNodes])
async def test_every_kind_of_change_records_the_store_id_of_a_new_node(kind: type) -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        added = await cluster.start("n2")
        nodes: dict[str, Node] = {"n2": cluster.address("n2")}
        if kind is ReplaceAllNodes:
            nodes |= leader.metrics().value.membership.membership.nodes
        change: ChangeMembers = kind(nodes)
        done = await leader.change_membership(change)
        assert done.membership is not None
        assert done.membership.nodes["n2"].store_id == added.store_id
        await cluster.applied(done.log_id.index, "n2")


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["n1", "n2"], ids=["the leader", "a follower"])
async def test_adding_a_node_that_does_not_run_names_that_node(asked: str) -> None:
    async with memory_cluster(2) as cluster:
        await cluster.leader("n1", "n2")
        address = cluster.address("n9")
        with pytest.raises(Unreachable, match=r"^n9 at memory:.* does not answer") as refused:
            await cluster.raft(asked).call(AddLearner("n9", address), timeout=2)
        assert refused.value.outcome == "not_applied"
        assert "raftkit node run --id n9" in str(refused.value.hint)


@pytest.mark.parametrize("timeout", [0.9, 4.5, 7.0])
async def test_adding_a_silent_node_fails_before_the_deadline_and_names_the_node(
    timeout: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the deadline, the caller could not tell whether the node was added."""

    async def silent(self: MemoryNetwork, timeout: float) -> HelloResponse:
        await asyncio.sleep(timeout)
        raise RPCTimeout("no answer")

    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        monkeypatch.setattr(MemoryNetwork, "hello", silent)
        with pytest.raises(Unreachable, match=r"^n9 at memory:.* does not answer") as refused:
            async with asyncio.timeout(timeout):
                await leader.call(AddLearner("n9", cluster.address("n9")), timeout=timeout)
        assert refused.value.outcome == "not_applied"


@pytest.mark.slow
@pytest.mark.parametrize("loses_quorum", [False, True])
@pytest.mark.parametrize("way", ["add_learner", "forwarded", "set_members"])
async def test_an_error_after_the_learner_was_added_does_not_claim_that_nothing_happened(
    way: str, loses_quorum: bool
) -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await cluster.start("n4")
        cluster.hub.pre_hook = lambda _src, dst, kind, _message: DROP if dst == "n4" and kind != "hello" else None
        call = {
            "add_learner": lambda: leader.add_learner("n4", cluster.address("n4"), timeout=5),
            "forwarded": lambda: leader.call(AddLearner("n4", cluster.address("n4")), timeout=5),
            "set_members": lambda: leader.set_members(cluster.members("n1", "n2", "n3", "n4"), timeout=5),
        }[way]
        adding = asyncio.create_task(call())
        await asyncio.sleep(0.5)
        for node_id in others(leader) if loses_quorum else ():
            await cluster.kill(node_id)
        with pytest.raises(RaftError) as caught:
            await adding
        assert "n4" in leader.metrics().value.membership.membership.nodes
        assert caught.value.outcome == ("unknown" if way == "set_members" else "applied")
