"""A leader transfers its leadership to another voter."""

import asyncio

import pytest
from cluster_steps import both_modes, mode, others

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import ForwardToLeader, QuorumNotEnough, TransferFailed
from raftkit_core.network.disturbances import DROP
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time

VOTERS = ("n1", "n2", "n3")


@pytest.mark.claim("openraft-transfer-leader-all")
async def test_a_transfer_does_not_wait_for_an_election_timeout() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        target = others(leader)[1]
        started = asyncio.get_running_loop().time()
        assert await leader.transfer_leader(target) == target
        assert (await cluster.leader()).id == target
        assert asyncio.get_running_loop().time() - started < 0.2
        await cluster.raft(leader.id).write(Put("a", b"1"))


@pytest.mark.claim(
    "api-current-leader", "api-id-current-term", "openraft-current-leader", "openraft-transfer-leader-all"
)
@both_modes
async def test_a_transfer_ends_lease_reads_of_the_old_leader_and_all_nodes_learn_the_new_one(single: bool) -> None:
    async with memory_cluster(3, ["n4"], config=mode(single)) as cluster:
        leader = await cluster.leader()
        target = others(leader)[0]
        cluster.hub.isolate(target)
        handing_over = asyncio.ensure_future(outcome(leader.transfer_leader(target, timeout=2)))
        await asyncio.sleep(0.1)
        before = cluster.hub.counts["heartbeat"]
        await leader.ensure_linearizable(ReadPolicy.LEASE, timeout=0.1)
        assert cluster.hub.counts["heartbeat"] > before, "the lease answers no read any more: a quorum does"
        await handing_over
        cluster.hub.heal()
        leader = await cluster.leader()
        target = others(leader)[1]
        await leader.transfer_leader(target)
        await cluster.leader()
        assert {raft.current_leader() for raft in cluster.rafts.values()} == {target}


@pytest.mark.slow
@pytest.mark.claim("openraft-transfer-leader-dead")
@both_modes
async def test_after_a_failed_transfer_to_a_dead_node_elections_still_work(single: bool) -> None:
    async with memory_cluster(3, config=mode(single)) as cluster:
        leader = await cluster.leader()
        dead, third = others(leader)
        await cluster.kill(dead)
        assert (await outcome(leader.transfer_leader(dead, timeout=2))).code == "TRANSFER_FAILED"
        await leader.client_write(Put("still", b"leading"))
        await cluster.kill(leader.id)
        await cluster.start(dead)
        new_leader = await cluster.leader()
        assert new_leader.id in (dead, third)
        await new_leader.client_write(Put("a", b"1"))


@pytest.mark.slow
@pytest.mark.thorough
async def test_without_a_target_a_voter_that_answers_is_chosen() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(2)
        alive, dead = others(leader)  # both followers are equally up to date
        await cluster.kill(dead)
        await asyncio.sleep(60)
        started = asyncio.get_running_loop().time()
        assert await leader.transfer_leader() == alive
        assert asyncio.get_running_loop().time() - started < 0.2


async def test_if_the_chosen_voter_hangs_the_next_one_is_tried() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(2)
        alive, hanging = others(leader)
        cluster.hub.pre_hook = lambda _src, dst, kind, _message: (
            DROP if dst == hanging and kind == "transfer_leader" else None
        )
        assert await leader.transfer_leader(timeout=2) == alive


@pytest.mark.slow
@pytest.mark.thorough
async def test_writes_do_not_wait_for_a_dead_voter_when_the_leader_stops() -> None:
    async with memory_cluster(5) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(2)
        *alive, dead = others(leader)
        await cluster.kill(dead)
        await asyncio.sleep(60)
        started = asyncio.get_running_loop().time()
        stopping = asyncio.ensure_future(cluster.stop(leader.id))
        await asyncio.sleep(0.005)
        await cluster.raft(alive[0]).write(Put("b", b"1"))
        assert asyncio.get_running_loop().time() - started < 0.2
        await stopping


async def test_a_transfer_to_a_learner_or_an_unknown_node_is_refused() -> None:
    async with memory_cluster(3, ["n4"]) as cluster:
        leader = await cluster.leader(*VOTERS)
        for target in ("n4", "n9", ""):
            with pytest.raises(TransferFailed):
                await leader.transfer_leader(target)
        assert await leader.transfer_leader(leader.id) == leader.id, "it leads already"
        assert leader.metrics().value.current_leader == leader.id
        await leader.client_write(Put("a", b"1"))


@pytest.mark.claim("openraft-transfer-leader-dead")
async def test_a_transfer_to_a_lagging_node_times_out_and_the_leader_goes_on() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        lagging = next(node_id for node_id in VOTERS if node_id != leader.id)
        cluster.hub.pre_hook = lambda _src, dst, kind, _message: (
            DROP if dst == lagging and kind == "append_entries" else None
        )
        await leader.client_write(Put("a", b"1"))
        loop = asyncio.get_running_loop()
        started = loop.time()
        with pytest.raises(TransferFailed):
            await leader.transfer_leader(lagging, timeout=3)
        assert loop.time() - started <= 3.2
        cluster.hub.pre_hook = None
        try:
            await leader.client_write(Put("b", b"1"))
        except ForwardToLeader, QuorumNotEnough:
            pytest.fail("a hand-over that failed must not cost leadership")
