"""What a node recovers from its store when it restarts."""

import asyncio

import pytest
from cluster_steps import ALL, EAGER, ON_REQUEST, both_modes, mode, others, snapshot, write, write_together

from raftkit_core.errors import ForwardToLeader, StoreLostWrites, WaitTimeout
from raftkit_core.node.raft import Raft
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time

SLOW = {"election_timeout_min_ms": 3000, "election_timeout_max_ms": 4000}


def term_of(raft: Raft) -> int:
    return raft.metrics().value.current_term


@pytest.mark.claim("rule-process-leads-under", "openraft-leader-restore-disabled")
async def test_a_restarted_leader_follows_until_it_wins_a_new_term() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        term = leader.metrics().value.current_term
        restarted = await cluster.restart(leader.id)
        assert restarted.metrics().value.state is ServerState.FOLLOWER
        with pytest.raises(ForwardToLeader):
            await restarted.client_write(Put("a", b"1"))
        new_leader = await cluster.leader()
        assert new_leader.metrics().value.current_term > term


@pytest.mark.slow
@pytest.mark.claim("openraft-follower-restart-does-not-interrupt")
@both_modes
async def test_restarted_followers_wait_a_whole_election_timeout(single: bool) -> None:
    async with memory_cluster(3, config=mode(single, **SLOW)) as cluster:
        leader = await cluster.leader()
        term = term_of(leader)
        pair = others(leader)
        for node_id in [*pair, leader.id]:
            await cluster.kill(node_id)
        for node_id in pair:
            await cluster.start(node_id)
        await asyncio.sleep(1)
        assert {term_of(cluster.raft(node_id)) for node_id in pair} == {term}
        new_leader = await cluster.leader(timeout=9)
        assert term_of(new_leader) > term


@pytest.mark.claim("openraft-single-follower-restart", "openraft-issue-607-single-restart")
@both_modes
async def test_a_restarted_single_voter_leads_at_once_in_a_new_term(single: bool) -> None:
    async with memory_cluster(1, config=mode(single, **SLOW)) as cluster:
        await cluster.raft("n1").client_write(Put("a", b"1"))
        for committed in (False, True):
            await cluster.kill("n1")
            found = cluster.disk("n1").vote
            assert found is not None
            cluster.disk("n1").vote = Vote(found.leader_id, committed)
            raft = await cluster.start("n1")
            await raft.wait(1).state(ServerState.LEADER)
            assert term_of(raft) > found.term
            await raft.client_write(Put("b", b"2"))
        assert (await cluster.raft("n1").read(Get("a"))).value == b"1"


@pytest.mark.claim("openraft-single-leader-restart-re-apply-logs")
@both_modes
async def test_a_restarted_single_voter_applies_its_log_if_no_commit_index_was_saved(single: bool) -> None:
    async with memory_cluster(1, config=mode(single)) as cluster:
        last = 0
        for number in range(10):
            last = (await cluster.raft("n1").client_write(Put(f"k{number}", b"v"))).log_id.index
        await cluster.kill("n1")
        cluster.disk("n1").committed = None
        raft = await cluster.start("n1")
        await raft.wait(2).applied_index_at_least(last)
        assert raft.machine.query(Get("k9")).value == b"v"


@pytest.mark.claim("openraft-issue-920-non-voter-leader-restart")
@both_modes
async def test_a_store_with_a_committed_vote_and_no_membership_starts_as_a_learner(single: bool) -> None:
    async with memory_cluster(1, initialize=False, config=mode(single)) as cluster:
        await cluster.kill("n1")
        cluster.disk("n1").vote = Vote(LeaderId(1, "n1"), True)
        raft = await cluster.start("n1")
        await asyncio.sleep(5)
        assert raft.metrics().value.state is ServerState.LEARNER
        assert raft.current_leader() is None


@pytest.mark.slow
@pytest.mark.claim("openraft-transient-state-machine")
async def test_all_acknowledged_writes_survive_a_crash_of_all_nodes() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for number in range(50):
            await leader.client_write(Put(f"k{number}", str(number).encode()))
        for node_id in ALL:
            await cluster.kill(node_id)
        for node_id in ALL:
            await cluster.start(node_id)
        for number in range(50):
            assert (await cluster.raft("n2").read(Get(f"k{number}"))).value == str(number).encode()


@pytest.mark.slow
@pytest.mark.claim("openraft-append-entries-backoff-rejoin")
@both_modes
async def test_two_of_three_restarted_nodes_elect_a_leader_and_the_old_one_catches_up(single: bool) -> None:
    async with memory_cluster(3, config=mode(single)) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        for node_id in ALL:
            await cluster.kill(node_id)
        for node_id in ALL:
            if node_id != leader.id:
                await cluster.start(node_id)
        new_leader = await cluster.leader()
        await new_leader.client_write(Put("b", b"2"))
        await cluster.start(leader.id)
        await cluster.applied(new_leader.metrics().value.last_log_index or 0)
        assert cluster.raft(leader.id).machine.query(Get("b")).value == b"2"
        assert (await cluster.leader()).id == new_leader.id


@pytest.mark.claim("openraft-learner-restart")
async def test_a_learner_restarts_as_a_learner_with_its_log() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        await cluster.raft("n1").client_write(Put("a", b"1"))
        await cluster.applied(cluster.raft("n1").metrics().value.last_log_index or 0)
        log = list(cluster.log("n2"))
        await cluster.kill("n1")
        raft = await cluster.restart("n2")
        await asyncio.sleep(3)
        assert raft.metrics().value.state is ServerState.LEARNER
        assert cluster.log("n2") == log


@pytest.mark.claim("openraft-save-committed")
async def test_an_orderly_stop_saves_the_commit_index() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        last = None
        for number in range(10):
            last = (await leader.client_write(Put(f"k{number}", b"v"))).log_id
        assert last is not None
        await cluster.applied(last.index)
        for node_id in others(leader):
            await cluster.stop(node_id)
            assert cluster.disk(node_id).committed == last
        await cluster.stop(leader.id)
        assert cluster.disk(leader.id).committed == last


@pytest.mark.claim("openraft-transient-state-machine")
async def test_a_node_restarts_from_its_snapshot_and_the_log_after_it() -> None:
    async with memory_cluster(1, config=EAGER) as cluster:
        await write(cluster.raft("n1"), 80)
        digest = cluster.raft("n1").machine.digest()
        raft = await cluster.restart("n1")
        assert (await raft.read(Get("k79"))).value == b"v"
        assert raft.machine.digest() == digest
        assert raft.metrics().value.snapshot is not None


@pytest.mark.claim("openraft-startup-snapshot")
async def test_a_node_whose_purged_log_has_lost_its_snapshot_does_not_start() -> None:
    async with memory_cluster(1, config=ON_REQUEST) as cluster:
        last = await write_together(cluster.raft("n1"), 10)
        await snapshot(cluster.raft("n1"))
        await cluster.raft("n1").wait(5).purged(last)
        await cluster.kill("n1")
        cluster.disk("n1").snapshot = None
        with pytest.raises(StoreLostWrites):
            await cluster.start("n1")


@pytest.mark.claim("openraft-wait-recovery-recovery")
async def test_recovery_ends_when_the_log_found_at_the_start_is_committed() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        written = await leader.client_write(Put("a", b"1"))
        for node_id in list(cluster.rafts):
            await cluster.stop(node_id)
        alone = await cluster.restart("n1")
        if alone.metrics().value.committed is None:
            with pytest.raises(WaitTimeout):
                await alone.wait_for_recovery(3)
        await cluster.restart("n2")
        committed = await alone.wait_for_recovery(20)
        assert committed is not None
        assert committed.index >= written.log_id.index


async def test_after_recovery_a_local_read_sees_every_acknowledged_write() -> None:
    async with memory_cluster(1) as cluster:
        await (await cluster.leader()).client_write_many([Put(f"k{number}", b"v") for number in range(500)])
        await cluster.kill("n1")
        cluster.disk("n1").committed = None  # the commit index is saved lazily, so a crash can lose it
        raft = await cluster.start("n1")
        await raft.wait_for_recovery(20)
        assert raft.machine.query(Get("k499")) is not None


async def test_recovery_ends_when_a_shorter_log_has_replaced_the_tail() -> None:
    async with memory_cluster(3) as cluster:
        old = await cluster.leader()
        others = [node_id for node_id in cluster.rafts if node_id != old.id]
        for node_id in others:
            await cluster.kill(node_id)
        await outcome(old.client_write_many([Put("lost", b"v")] * 20, timeout=0.2))
        await cluster.kill(old.id)
        tail = cluster.log(old.id)[-1].index
        for node_id in others:
            await cluster.start(node_id)
        await cluster.leader(*others)
        assert (await (await cluster.start(old.id)).wait_for_recovery(20)).index < tail
