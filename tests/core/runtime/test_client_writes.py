"""Results of writes, and conditional writes."""

import asyncio

import pytest
from cluster_steps import ALL, last_index, others, six_writers

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.errors import ConditionFailed, Overloaded, PreconditionFailed
from raftkit_core.runtime.pending import ClientWriteResponse
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.kv import CompareAndSet, Get, ListKeys, Put, WriteResult

pytestmark = pytest.mark.virtual_time


@pytest.mark.claim("openraft-client-writes")
async def test_six_hundred_writes_of_six_clients_are_applied_and_snapshotted_on_every_node() -> None:
    config = Config(snapshot_policy=SnapshotPolicy.LogsSinceLast(500))
    async with memory_cluster(3, config=config) as cluster:
        leader = await cluster.leader()
        await six_writers(leader)
        await cluster.applied(last_index(leader))
        assert {len(cluster.raft(node_id).machine) for node_id in ALL} == {600}  # type: ignore[arg-type]
        assert len({cluster.raft(node_id).machine.digest() for node_id in ALL}) == 1
        for node_id in ALL:
            metrics = await cluster.raft(node_id).wait(2).metrics(lambda m: m.snapshot is not None, "a snapshot")
            assert metrics.snapshot is not None
            assert 499 <= metrics.snapshot.index <= 601


@pytest.mark.claim("api-client-write-data")
async def test_a_write_returns_its_log_id_and_the_state_machine_s_result() -> None:
    async with memory_cluster(1) as cluster:
        raft = cluster.raft("n1")
        response = await raft.client_write(Put("a", b"1"))
        assert response.data == WriteResult(revision=response.log_id.index)
        assert response.membership is None
        assert cluster.log("n1")[-1].log_id == response.log_id


@pytest.mark.claim("api-client-write-ff", "api-responder", "openraft-client-writes-2")
async def test_client_write_ff_returns_a_future_and_keeps_the_order() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        first = leader.client_write_ff(Put("a", b"1"))
        second = leader.client_write_ff(Put("a", b"2"))
        assert not first.done()
        assert (await second).data.previous_revision == (await first).log_id.index


@pytest.mark.claim("api-responder")
async def test_client_write_many_is_one_append_with_a_result_for_each_command() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        before = cluster.hub.counts["append_entries"]
        results = await leader.client_write_many(
            [Put("a", b"1"), CompareAndSet("a", b"other", b"2"), CompareAndSet("a", b"1", b"2")]
        )
        assert isinstance(results[0], ClientWriteResponse)
        assert isinstance(results[1], PreconditionFailed)
        assert isinstance(results[2], ClientWriteResponse)
        assert results[2].log_id.index == results[0].log_id.index + 2
        assert cluster.hub.counts["append_entries"] - before == 2, "one request for each follower"
        assert await leader.client_write_many([]) == []


async def test_a_command_refused_by_the_state_machine_does_not_stop_the_node() -> None:
    async with memory_cluster(3) as cluster:
        follower = cluster.raft(others(await cluster.leader())[0])
        with pytest.raises(PreconditionFailed):
            await follower.write(CompareAndSet("a", b"x", b"y"))
        await follower.write(Put("a", b"x"))


@pytest.mark.claim("api-runtimeconfig")
async def test_client_deadlines_work_while_ticks_are_off() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for node_id in ALL:
            cluster.raft(node_id).runtime_config().tick(False)
        cluster.hub.isolate(leader.id)
        assert (await outcome(leader.client_write(Put("a", b"1"), timeout=1.0))).code == "OUTCOME_UNKNOWN"


async def test_a_write_conditional_on_the_last_log_id_is_refused_once_the_log_has_grown() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        seen = leader.metrics().value
        condition = WriteCondition(
            leader_id=seen.vote.leader_id, last_log_id=seen.last_log_id, membership_log_id=seen.membership.log_id
        )
        first = await leader.client_write(Put("a", b"1"), condition=condition)
        with pytest.raises(ConditionFailed) as refused:
            await leader.client_write(Put("a", b"2"), condition=condition)
        assert refused.value.outcome == "not_applied"
        assert leader.metrics().value.last_log_id == first.log_id
        assert (await leader.read(Get("a"))).value == b"1"


async def test_a_condition_is_checked_after_earlier_writes_of_the_same_loop_iteration() -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        condition = WriteCondition(last_log_id=leader.metrics().value.last_log_id)
        plain = leader.client_write_ff(Put("a", b"1"))
        conditional = leader.client_write_ff(Put("a", b"2"), condition=condition)
        await plain
        with pytest.raises(ConditionFailed):
            await conditional


async def test_a_write_conditional_on_a_leader_is_refused_by_the_next_one() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        condition = WriteCondition(leader_id=leader.metrics().value.vote.leader_id)
        target = next(raft for raft in cluster.rafts.values() if raft is not leader)
        await leader.transfer_leader(target.id)
        with pytest.raises(ConditionFailed):
            await target.client_write(Put("a", b"1"), condition=condition)


@pytest.mark.claim("openraft-change-if-precondition")
async def test_a_write_conditional_on_the_membership_is_refused_after_a_change() -> None:
    async with memory_cluster(1, ["n2"]) as cluster:
        leader = cluster.raft("n1")
        seen = WriteCondition(membership_log_id=leader.metrics().value.membership.log_id)
        await leader.client_write(Put("a", b"1"), condition=seen)
        await leader.change_membership(["n1", "n2"])
        assert (await outcome(leader.client_write(Put("a", b"2"), condition=seen))).code == "CONDITION_FAILED"


async def test_a_write_still_queued_at_its_deadline_is_refused_and_not_written() -> None:
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        core = raft._core
        core.cork()
        late = [raft.client_write_ff(Put(f"late{number}", b""), timeout=0.1) for number in range(2)]
        timely = raft.client_write_ff(Put("timely", b""), timeout=10)
        given_up = raft.client_write_ff(Put("given up", b""), timeout=10)
        given_up.cancel()
        await asyncio.sleep(0.2)
        core.uncork()
        for write in late:
            with pytest.raises(Overloaded) as refused:
                await write
            assert refused.value.outcome == "not_applied"
        await timely
        assert [item.key for item in await raft.read(ListKeys())] == ["timely"]
