"""Incoming snapshots: their announced size, the check for free space, and receiving only one at a time."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftkit_core.errors import PeerBusy, StorageCorrupt, StorageFull
from raftkit_core.node.raft import Raft
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import MemoryCluster, memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.kv import Put
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.messages import InstallSnapshotRequest
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId, Vote

pytestmark = pytest.mark.virtual_time


def _announced(vote: Vote, size: int, snapshot_id: str = "ab-1") -> InstallSnapshotRequest:
    return InstallSnapshotRequest(vote, SnapshotMeta(None, StoredMembership(), snapshot_id, 0, size, ""))


@pytest.mark.claim("threat-T6")
async def test_a_snapshot_of_unknown_size_is_refused() -> None:
    async with memory_cluster(2) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        request = _announced(leader.metrics().value.vote, 0)
        with pytest.raises(StorageCorrupt, match="unknown size"):
            await Inside(follower).service.snapshot_offset(request, peer)
        with pytest.raises(StorageCorrupt, match="unknown size"):
            await Inside(follower).service.install_snapshot(request, 0, _no_bytes(), peer)
        await leader.client_write(Put("k", b"v"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)  # the sender's mistake stops no node


@pytest.mark.claim("threat-T6")
@pytest.mark.parametrize(("size", "fits"), [(2**60, False), (10_000_001, False), (10_000_000, True)])
async def test_a_snapshot_larger_than_the_free_space_is_refused_before_the_transfer(size: int, fits: bool) -> None:

    class SmallDisk(MemorySnapshotStorage):
        async def free_bytes(self) -> int:
            return 13_333_333  # a quarter of the free space is reserved for the log

    async with memory_cluster(2, snapshots=SmallDisk) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        asking = Inside(follower).service.snapshot_offset(_announced(leader.metrics().value.vote, size), peer)
        if fits:
            assert await asking == 0
        else:
            with pytest.raises(StorageFull, match=f"no space for a snapshot of {size} bytes"):
                await asking
        assert ((await follower.status()).refused_snapshot is None) == fits
        await leader.client_write(Put("k", b"v"))
        await cluster.applied(leader.metrics().value.last_log_index or 0)


async def test_a_transfer_ends_at_the_announced_size() -> None:
    """Free space is checked against the announced size, so the node enforces it; transport plugins need not count
    bytes."""
    async with memory_cluster(2) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        request = _announced(leader.metrics().value.vote, 100)
        taken: list[int] = []

        async def endless() -> AsyncIterator[bytes]:
            while True:
                taken.append(40)
                yield bytes(40)

        with pytest.raises(StorageCorrupt, match="more than the 100 bytes"):
            await Inside(follower).service.install_snapshot(request, 0, endless(), peer)
        assert len(taken) == 3
        assert await Inside(follower).service.snapshot_offset(request, peer) == 80, (
            "what came before is kept for a resume"
        )
        assert follower.fatal is None


async def test_a_duplicated_announcement_stops_no_node(tmp_path: Path) -> None:
    """The network may duplicate an announcement, and files are opened in a thread. The second announcement must not
    collide with the file that the first one creates."""
    async with memory_cluster(2, snapshots=lambda disk: FileSnapshotStorage(tmp_path / disk.name)) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        request = _announced(leader.metrics().value.vote, 100)
        first, second = await asyncio.gather(
            outcome(Inside(follower).service.snapshot_offset(request, peer)),
            outcome(Inside(follower).service.snapshot_offset(request, peer)),
        )
        assert first == 0
        assert isinstance(second, PeerBusy)
        assert await Inside(follower).service.snapshot_offset(request, peer) == 0
        assert follower.fatal is None


@pytest.mark.claim("threat-T7")
async def test_a_newer_leader_displaces_a_stalled_transfer() -> None:
    """The former leader's host lost power: its connection is silent, and nothing signals that it ended."""
    async with memory_cluster(2) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        vote = leader.metrics().value.vote
        gate = asyncio.Event()
        stalled = asyncio.ensure_future(
            Inside(follower).service.install_snapshot(_announced(vote, 100), 0, _held_bytes(gate), peer)
        )
        await asyncio.sleep(0.01)
        with pytest.raises(PeerBusy, match="received already"):
            await Inside(follower).service.snapshot_offset(_announced(vote, 100, "ab-2"), peer)
        await asyncio.sleep(0.01)
        assert not stalled.done(), "the same leadership does not displace itself"
        newer = _announced(Vote(LeaderId(vote.term + 1, peer.node_id), True), 100, "ab-2")
        with pytest.raises(PeerBusy, match="received already"):
            await Inside(follower).service.snapshot_offset(newer, peer)
        with pytest.raises(PeerBusy, match="newer leader"):
            await stalled
        assert await Inside(follower).service.snapshot_offset(newer, peer) == 0


async def test_a_displaced_transfer_can_still_be_cancelled() -> None:
    async with memory_cluster(2) as cluster:
        leader, follower, peer = await _leader_and_follower(cluster)
        vote = leader.metrics().value.vote
        stalled = asyncio.ensure_future(
            Inside(follower).service.install_snapshot(_announced(vote, 100), 0, _held_bytes(asyncio.Event()), peer)
        )
        await asyncio.sleep(0.01)
        newer = _announced(Vote(LeaderId(vote.term + 1, peer.node_id), True), 100, "ab-2")
        with pytest.raises(PeerBusy):
            await Inside(follower).service.snapshot_offset(newer, peer)
        stalled.cancel()
        await asyncio.wait([stalled])
        assert stalled.cancelled()


async def _leader_and_follower(cluster: MemoryCluster) -> tuple[Raft, Raft, PeerIdentity]:
    leader = await cluster.leader()
    follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
    await follower.wait(5).current_leader(leader.id)
    return leader, follower, PeerIdentity(leader.id, leader.store_id, 1)


async def _no_bytes() -> AsyncIterator[bytes]:
    none: tuple[bytes, ...] = ()
    for chunk in none:
        yield chunk


async def _held_bytes(gate: asyncio.Event) -> AsyncIterator[bytes]:
    yield b"first"
    await gate.wait()
