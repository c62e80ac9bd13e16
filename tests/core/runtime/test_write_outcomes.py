"""The outcome that a client gets for a write whose leader was lost, isolated or stopped."""

import asyncio
from typing import Any

import pytest
from cluster_steps import both_modes, mode, others

from raftkit_core.config import Config, ReadPolicy, SnapshotPolicy
from raftkit_core.errors import NotApplied, OutcomeUnknown, QuorumNotEnough, Stopped
from raftkit_core.node.raft import Raft
from raftkit_core.runtime.pending import ClientWriteResponse
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.entry import BLANK, Entry
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.kv import Get, Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import AppendEntriesRequest
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time


async def write_cut_off(
    cluster: MemoryCluster, leader: Raft, timeout: float = 30.0
) -> asyncio.Future[ClientWriteResponse]:
    """Isolate the leader and write to it: the entry reaches no other log."""
    cluster.hub.isolate(leader.id)
    pending = leader.client_write_ff(Put("cut", b"off"), timeout=timeout)
    await asyncio.sleep(0.05)
    assert not pending.done()
    return pending


async def write_nobody_acknowledges(cluster: MemoryCluster) -> tuple[Raft, Raft, Any]:
    """Isolate the follower of two voters and write: the entry reaches the leader's log only."""
    leader = await cluster.leader()
    other = cluster.raft("n2" if leader.id == "n1" else "n1")
    await cluster.applied(leader.metrics().value.last_log_index or 0)
    cluster.hub.isolate(other.id)
    pending = leader.client_write_ff(Put("a", b"1"), timeout=30)
    await asyncio.sleep(0.05)
    return leader, other, pending


@pytest.mark.claim("rule-another-id-index", "openraft-write-when-leader-quit")
async def test_a_write_replaced_by_another_leader_s_entry_was_not_applied() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        pending = await write_cut_off(cluster, leader)
        new_leader = await cluster.leader(*others(leader))
        await new_leader.client_write(Put("a", b"1"))
        assert not pending.done(), "losing leadership answers nobody"
        cluster.hub.heal()
        with pytest.raises(NotApplied):
            await pending
        assert await new_leader.read(Get("cut")) is None


@pytest.mark.claim(
    "rule-truncation-answers-nobody", "openraft-write-when-leader-quit-2", "openraft-quorum-lease-writes"
)
async def test_a_write_that_commits_after_the_leader_stepped_down_succeeds() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.cut(others(leader)[0], leader.id)
        cluster.hub.cut(others(leader)[1], leader.id)
        pending = leader.client_write_ff(Put("a", b"1"), timeout=30.0)
        await cluster.eventually(lambda: not Inside(leader).engine.is_leader, "the leader steps down")
        assert not pending.done()
        cluster.hub.heal()
        assert (await pending).data.changed
        assert (await leader.read(Get("a"))).value == b"1"


@pytest.mark.claim("rule-superseded-snapshot-deadline")
async def test_a_write_without_a_response_by_its_deadline_has_an_unknown_outcome() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        pending = await write_cut_off(cluster, leader, timeout=0.5)
        with pytest.raises(OutcomeUnknown) as told:
            await pending
        assert told.value.outcome == "unknown"


@pytest.mark.claim("rule-superseded-snapshot-deadline")
async def test_a_shutdown_leaves_pending_writes_unknown_and_refuses_later_ones() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        pending = await write_cut_off(cluster, leader)
        await cluster.stop(leader.id)
        with pytest.raises(OutcomeUnknown) as told:
            await pending
        assert isinstance(told.value.__cause__, Stopped)
        with pytest.raises(Stopped) as refused:
            await leader.client_write(Put("a", b"1"))
        assert refused.value.outcome == "not_applied"


@pytest.mark.slow
@pytest.mark.claim("rule-superseded-snapshot-deadline", "openraft-issue-1761-write")
async def test_a_write_replaced_by_a_snapshot_has_an_unknown_outcome() -> None:
    config = Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1, snapshot_policy=SnapshotPolicy.Never())
    async with memory_cluster(3, config=config) as cluster:
        leader = await cluster.leader()
        pending = await write_cut_off(cluster, leader)
        new_leader = await cluster.leader(*others(leader))
        for number in range(20):
            await new_leader.client_write(Put(f"k{number}", b"v"))
        new_leader.trigger().snapshot()
        await new_leader.wait(5).metrics(lambda m: m.purged == m.last_applied, "everything purged")
        cluster.hub.heal()
        with pytest.raises(OutcomeUnknown, match="snapshot"):
            await pending
        assert cluster.raft(leader.id).machine.query(Get("k19")).value == b"v"


@pytest.mark.slow
@pytest.mark.claim("rule-check-quorum-leader", "api-quorumnotenough", "openraft-quorum-lease-writes")
async def test_an_isolated_leader_refuses_writes_after_its_lease_and_steps_down() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.isolate(leader.id)
        await asyncio.sleep(0.65)
        with pytest.raises(QuorumNotEnough) as refused:
            await leader.client_write(Put("a", b"1"))
        assert refused.value.outcome == "not_applied"
        await leader.wait(5).metrics(lambda m: m.state is not ServerState.LEADER, "stepping down")
        with pytest.raises(QuorumNotEnough):
            await leader.write(Put("a", b"1"), timeout=2)
        with pytest.raises(QuorumNotEnough):
            await leader.read(Get("a"), timeout=2)
        assert await leader.read(Get("a"), ReadPolicy.STALE) is None


@pytest.mark.claim("openraft-write-when-leader-quit-2")
@both_modes
async def test_a_write_that_the_next_leader_commits_succeeds(single: bool) -> None:
    async with memory_cluster(2, config=mode(single, enable_elect=False)) as cluster:
        leader, other, pending = await write_nobody_acknowledges(cluster)
        at = leader.metrics().value.last_log_id
        vote = Vote(LeaderId(10, other.id), True)
        peer = PeerIdentity(other.id, other.store_id)
        await leader.append_entries(AppendEntriesRequest(vote, at, [], at, 500), peer)
        assert (await pending).log_id == at
        assert leader.machine.query(Get("a")).value == b"1"


@pytest.mark.claim("openraft-write-when-leader-quit")
@both_modes
async def test_a_truncated_write_is_answered_only_when_its_replacement_commits(single: bool) -> None:
    async with memory_cluster(2, config=mode(single, enable_elect=False)) as cluster:
        leader, other, pending = await write_nobody_acknowledges(cluster)
        at = leader.metrics().value.last_log_id
        assert at is not None
        prev = cluster.log(leader.id)[at.index - 1].log_id
        leader_id = LeaderId(10, other.id)
        vote, peer = Vote(leader_id, True), PeerIdentity(other.id, other.store_id)
        instead = Entry(LogId(leader_id, at.index), 0, BLANK, b"")
        await leader.append_entries(AppendEntriesRequest(vote, prev, [instead], prev, 500), peer)
        assert not pending.done(), "a truncated entry may still come back: only a commit decides"
        await leader.append_entries(AppendEntriesRequest(vote, instead.log_id, [], instead.log_id, 500), peer)
        with pytest.raises(NotApplied):
            await pending
