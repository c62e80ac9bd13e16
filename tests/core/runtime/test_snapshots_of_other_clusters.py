"""``Raft.install_full_snapshot`` has no handshake, so it checks the cluster that the snapshot names."""

from hashlib import sha256

import pytest
from cluster_steps import ON_REQUEST, snapshot, write
from msgspec.structs import replace

from raftkit_core.errors import IdentityError
from raftkit_core.storage.snapshot_format import encode_snapshot, read_snapshot
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.recording_service import BytesSource
from raftkit_core.types.kv import Get
from raftkit_core.types.log_id import JUMP_MIN

pytestmark = pytest.mark.virtual_time


async def backup_of(raft, ahead=0, **changes):
    """Return a snapshot of ``raft``, with ``changes`` of its header."""
    await snapshot(raft)
    source = await raft.get_snapshot()
    reader = await read_snapshot(source.open(0))
    last = reader.header.last_log_id
    header = replace(reader.header, last_log_id=replace(last, index=last.index + ahead), **changes)
    content = b"".join([chunk async for chunk in encode_snapshot(header, reader.system, reader.machine_chunks())])
    await source.close()
    return BytesSource(header.meta(size_bytes=len(content), sha256=sha256(content).hexdigest()), content)


async def lagging(cluster):
    """Return the leader, and a follower that lacks its keys."""
    leader = await cluster.leader()
    behind = next(cluster.raft(node_id) for node_id in ("n1", "n2") if node_id != leader.id)
    cluster.hub.isolate(behind.id)
    await write(leader, 3)
    return leader, behind


@pytest.mark.parametrize("origin", ["unrelated", "recovered from a copy"])
async def test_a_backup_of_another_cluster_is_refused(origin):
    async with memory_cluster(3, config=ON_REQUEST, seed=2) as other:
        await write(await other.leader(), 10)
        backup = await backup_of(await other.leader())
    async with memory_cluster(3, config=ON_REQUEST, seed=1) as cluster:
        leader, behind = await lagging(cluster)
        if origin != "unrelated":
            backup = await backup_of(leader, ahead=JUMP_MIN, cluster_id="copy")
        vote = leader.metrics().value.vote
        with pytest.raises(IdentityError, match=f"{behind.id} belongs to {leader.cluster_id}"):
            await behind.install_full_snapshot(vote, backup)
        assert (behind.machine.query(Get("k2")), behind.metrics().value.snapshot) == (None, None)
        await behind.install_full_snapshot(vote, await backup_of(leader))
        assert behind.machine.query(Get("k2")) is not None


@pytest.mark.parametrize("header", [{"cluster_id": None}, {"cluster_id": "before-the-recovery"}, {"ahead": JUMP_MIN}])
async def test_the_snapshots_of_older_releases_and_of_a_recovered_cluster_are_installed(header):
    async with memory_cluster(3, config=ON_REQUEST) as cluster:
        leader, behind = await lagging(cluster)
        await behind.install_full_snapshot(leader.metrics().value.vote, await backup_of(leader, **header))
        assert behind.machine.query(Get("k2")) is not None
