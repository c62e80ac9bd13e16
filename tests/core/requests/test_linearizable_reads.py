"""Reads see every write that was acknowledged before them, on every node."""

import asyncio
from typing import Any

import pytest
from cluster_steps import ALL, both_modes, last_index, mode, others

from raftkit_core.config import Config, ReadPolicy
from raftkit_core.errors import ForwardToLeader, QuorumNotEnough, Stopped, WaitTimeout
from raftkit_core.network.disturbances import DROP
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import index_of
from raftkit_core.types.metrics import ServerState

pytestmark = pytest.mark.virtual_time


def drop_entries(_src: NodeId, _dst: NodeId, kind: str, message: Any) -> str | None:
    """Drop append requests with entries; heartbeats and probes pass."""
    return DROP if kind == "append_entries" and message.entries else None


@pytest.mark.claim(
    "rule-read-index-default",
    "api-leader-deprecated",
    "api-ensure-linearizable",
    "api-quorumnotenough",
    "openraft-client-reads",
)
async def test_ensure_linearizable_needs_the_leader_and_a_quorum() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.ensure_linearizable()
        for node_id in others(leader):
            with pytest.raises(ForwardToLeader):
                await cluster.raft(node_id).ensure_linearizable()
        cluster.hub.isolate(others(leader)[0])
        await leader.ensure_linearizable()
        cluster.hub.isolate(others(leader)[1])
        with pytest.raises(QuorumNotEnough):
            await leader.ensure_linearizable(timeout=0.3)


@pytest.mark.claim("rule-read-index-default")
async def test_a_lease_read_sends_nothing_and_fails_after_the_lease() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(0.3)
        before = cluster.hub.counts["heartbeat"]
        await leader.ensure_linearizable(ReadPolicy.LEASE)
        assert cluster.hub.counts["heartbeat"] == before
        for node_id in others(leader):
            cluster.hub.isolate(node_id)
        await asyncio.sleep(0.6)
        with pytest.raises(QuorumNotEnough):
            await leader.ensure_linearizable(ReadPolicy.LEASE, timeout=0.2)


@pytest.mark.claim("api-ensure-linearizable")
async def test_a_read_needs_heartbeats_sent_after_it_arrived() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        for node_id in others(leader):
            cluster.hub.cut(leader.id, node_id)
        read = asyncio.ensure_future(leader.ensure_linearizable(timeout=0.2))
        with pytest.raises(QuorumNotEnough):
            await read


async def test_concurrent_reads_share_a_round_of_heartbeats() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await asyncio.sleep(0.001)
        before = cluster.hub.counts["heartbeat"]
        await asyncio.gather(*(leader.read(Get("a")) for _ in range(200)))
        assert cluster.hub.counts["heartbeat"] - before <= 4


async def test_concurrent_reads_of_a_follower_share_a_call_to_the_leader() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        follower = cluster.raft(others(leader)[0])
        for policy in (ReadPolicy.READ_INDEX, ReadPolicy.LEASE):
            before = cluster.hub.counts["read_index"]
            found = await asyncio.gather(*(follower.read(Get("a"), policy) for _ in range(200)))
            assert {item.value for item in found} == {b"1"}
            assert cluster.hub.counts["read_index"] - before == 1


async def test_a_lost_call_delays_a_follower_s_later_reads_by_one_heartbeat() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        follower = cluster.raft(others(leader)[0])
        asked = 0

        def lose_the_first(_src: NodeId, _dst: NodeId, kind: str, _message: object) -> str | None:
            nonlocal asked
            asked += kind == "read_index"
            return DROP if kind == "read_index" and asked == 1 else None

        cluster.hub.pre_hook = lose_the_first
        lost = asyncio.ensure_future(follower.read(Get("a"), timeout=5))
        await asyncio.sleep(0.01)
        loop = asyncio.get_running_loop()
        began = loop.time()
        assert (await follower.read(Get("a"), timeout=5)).value == b"1"
        assert loop.time() - began <= 1.5 * cluster.config.heartbeat_interval_ms / 1000
        assert (await lost).value == b"1", "it asks again when its call has run out"


async def test_a_cancelled_read_does_not_cancel_others() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        follower = cluster.raft(others(leader)[0])
        first, second = (asyncio.ensure_future(follower.read(Get("a"))) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        assert (await second).value == b"1"
        assert first.cancelled()


async def test_a_stopping_follower_answers_its_waiting_readers() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = cluster.raft(others(leader)[0])
        cluster.hub.cut(follower.id, leader.id)
        reads = [asyncio.ensure_future(outcome(follower.read(Get("a"), timeout=5))) for _ in range(3)]
        await asyncio.sleep(0.01)
        await cluster.stop(follower.id)
        assert [type(result) for result in await asyncio.gather(*reads)] == [Stopped] * 3


@pytest.mark.claim("api-get-read-log", "openraft-client-reads-2")
async def test_the_read_position_is_the_last_committed_entry() -> None:
    async with memory_cluster(3, config=Config(enable_elect=False)) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(last_index(leader))
        target = cluster.raft(others(leader)[0])

        def drop_entries(_src: NodeId, _dst: NodeId, kind: str, message: object) -> str | None:
            return DROP if kind == "append_entries" and message.entries else None  # type: ignore[attr-defined]

        await leader.transfer_leader(target.id)
        await target.client_write(Put("b", b"2"))
        cluster.hub.pre_hook = drop_entries
        committed = target.metrics().value.committed
        pending = target.client_write_ff(Put("c", b"3"))
        read_log_id, applied = await target.get_read_log_id()
        assert read_log_id == committed == applied
        cluster.hub.pre_hook = None
        await pending
        read_log_id, applied = await target.get_read_log_id()
        assert read_log_id == (await pending).log_id == applied


@pytest.mark.claim("openraft-client-reads-2")
@both_modes
async def test_a_new_leader_s_first_read_waits_for_its_own_first_entry(single: bool) -> None:
    async with memory_cluster(3, config=mode(single, enable_elect=False)) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)
        target = cluster.raft(others(leader)[0])
        cluster.hub.pre_hook = drop_entries
        await leader.transfer_leader(target.id)
        own_first = target.metrics().value.last_log_id
        assert index_of(target.metrics().value.last_applied) < index_of(own_first)
        read_log_id, applied = await target.get_read_log_id()
        assert read_log_id == own_first
        assert index_of(applied) < index_of(own_first)
        with pytest.raises(WaitTimeout):
            await target.ensure_linearizable(timeout=0.3)
        cluster.hub.pre_hook = None
        assert await target.ensure_linearizable() == own_first
        assert (await target.read(Get("a"))).value == b"1"


async def test_a_deposed_leader_serves_no_read_after_a_pause() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"old"))
        cluster.hub.isolate(leader.id)
        leader.runtime_config().tick(False)  # without ticks the leader notices no timeout, like a paused process
        new_leader = await cluster.leader(*others(leader))
        await new_leader.client_write(Put("a", b"new"))
        assert leader.metrics().value.state is ServerState.LEADER
        for policy in (ReadPolicy.LEASE, ReadPolicy.READ_INDEX):
            with pytest.raises(QuorumNotEnough):
                await leader.read(Get("a"), policy, timeout=0.5)
        cluster.hub.heal()
        assert (await leader.read(Get("a"))).value == b"new"


@pytest.mark.slow
@pytest.mark.claim("openraft-restart-restarted-node")
@both_modes
async def test_a_restarted_node_serves_no_read_without_a_quorum(single: bool) -> None:
    async with memory_cluster(3, config=mode(single)) as cluster:
        leader = await cluster.leader()
        await leader.client_write(Put("a", b"1"))
        for node_id in ALL:
            await cluster.stop(node_id)
        alone = await cluster.start(leader.id)
        await asyncio.sleep(3)
        for policy in (ReadPolicy.READ_INDEX, ReadPolicy.LEASE):
            with pytest.raises(QuorumNotEnough):
                await alone.read(Get("a"), policy, timeout=1)
        await cluster.start(others(leader)[0])
        assert (await alone.read(Get("a"))).value == b"1"
