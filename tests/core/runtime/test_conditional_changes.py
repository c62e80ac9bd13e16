"""Membership changes with ``if_membership``, and the demotion of a leader."""

import asyncio

import pytest

from raftkit_core.errors import BadRequest, ConfigError, MembershipChanged, OutcomeUnknown, RaftError
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId, parse_log_id
from raftkit_core.types.membership import RemoveVoters
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.operations import AddLearner, ChangeMembership, IfMembership
from raftkit_core.types.vote import LeaderId

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
async def test_a_change_for_an_earlier_membership_changes_nothing() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        seen = leader.metrics().value.membership.log_id
        for node_id in ("n4", "n5"):
            await cluster.start(node_id)
        added = await leader.add_learner("n4", cluster.address("n4"), if_membership=seen)
        removal = ChangeMembership(RemoveVoters((follower.id,)))
        for refused in (
            leader.add_learner("n5", cluster.address("n5"), if_membership=seen),
            leader.change_membership(["n1", "n2"], if_membership=seen),
            leader.set_members(cluster.members("n1", "n2"), if_membership=seen),
            leader.set_members(cluster.members("n1", "n5"), if_membership=seen),
            follower.call(IfMembership(seen, removal)),
            follower.call(IfMembership(seen, AddLearner("n5", cluster.address("n5")))),
        ):
            assert isinstance(await outcome(refused), MembershipChanged)
        with pytest.raises(ConfigError, match="must be a LogId"):
            await leader.change_membership(["n1"], if_membership=added.log_id.index)
        assert leader.metrics().value.membership.log_id == added.log_id
        done = await leader.set_members(cluster.members("n1", "n2", "n3", "n4", "n5"), if_membership=added.log_id)
        done = await follower.call(IfMembership(done.log_id, removal))
        assert set(done.membership.voter_ids) == set(cluster.rafts) - {follower.id}


async def test_a_leader_that_does_not_know_conditions_refuses_the_change() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        del leader._services.forwarder._kinds["if_membership"]
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        seen = leader.metrics().value.membership.log_id
        with pytest.raises(BadRequest, match="unknown operation"):
            await follower.call(IfMembership(seen, ChangeMembership(RemoveVoters((follower.id,)))))
        assert leader.metrics().value.membership.log_id == seen


async def test_a_conditional_change_that_has_begun_is_not_reported_as_refused() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        addition = AddLearner("n4", cluster.address("n4"), bind=False)  # n4 never catches up
        adding = asyncio.ensure_future(leader.call(IfMembership(leader.metrics().value.membership.log_id, addition)))
        await asyncio.sleep(1)
        await leader.transfer_leader()
        assert isinstance(await outcome(adding), OutcomeUnknown)


@pytest.mark.parametrize("log_id", [LogId(LeaderId(0, ""), 0), LogId(LeaderId(3, "db-1.a.7"), 1104)])
def test_a_log_id_is_read_back_from_its_text(log_id: LogId) -> None:
    assert parse_log_id(str(log_id)) == log_id


async def test_a_demoted_leader_transfers_leadership_without_an_election_timeout_during_writes() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        voters = [node_id for node_id in cluster.rafts if node_id != leader.id]
        refusals: list[RaftError] = []

        async def write() -> None:
            while True:
                if isinstance(result := await outcome(leader.write(Put("k", b"v"))), RaftError):
                    refusals.append(result)
                await asyncio.sleep(0.001)

        writing = asyncio.ensure_future(write())
        await leader.change_membership(voters, retain=True)
        await leader.wait(leader.config.election_timeout_min_ms / 2000).metrics(
            lambda m: m.current_leader in voters, "a voter to lead"
        )
        writing.cancel()
        await asyncio.wait([writing])
        assert (leader.metrics().value.state, refusals) == (ServerState.LEARNER, [])


async def test_a_demoted_leader_steps_down_if_no_voter_takes_over() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        voters = [node_id for node_id in cluster.rafts if node_id != leader.id]
        await leader.change_membership(voters, retain=True)
        for node_id in voters:
            await cluster.kill(node_id)
        await leader.wait(leader.config.leader_lease_ms / 1000).state(ServerState.LEARNER)
