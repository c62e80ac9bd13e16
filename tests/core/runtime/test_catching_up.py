"""A member that needs a snapshot gets it once, and then the log after it."""

import asyncio

import pytest

from raftkit_core.config import Config, SnapshotPolicy
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.node.raft import Raft
from raftkit_core.services.damage.repair import FIRST_CHECK_SECONDS
from raftkit_core.storage.interface import SnapshotSink
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import index_of
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KB = 1000


class SlowDisk(MemorySnapshotStorage):
    """Snapshot storage that writes only 20 kB per second on ``n2``. ``received`` counts the bytes written there."""

    received = 0

    async def sink(self, snapshot_id: str, *, resume: bool = False) -> SnapshotSink:
        sink = await super().sink(snapshot_id, resume=resume)
        write_now = sink.write

        async def write(chunk: bytes) -> None:
            if self.disk.name == "n2":
                SlowDisk.received += len(chunk)
                await asyncio.sleep(len(chunk) / (20 * KB))
            await write_now(chunk)

        sink.write = write  # type: ignore[method-assign]
        return sink


class SlowRestore(KvStateMachine):
    async def restore(self, meta: SnapshotMeta, chunks: object) -> None:
        await asyncio.sleep(2)
        await super().restore(meta, chunks)  # type: ignore[arg-type]


async def compacted(leader: Raft) -> None:
    """Give ``leader`` a machine of 100 kB and an empty log."""
    await leader.client_write_many([Put(f"k{number}", bytes(KB)) for number in range(100)])
    leader.trigger().snapshot()
    held = await leader.wait(10).metrics(lambda m: m.snapshot == m.last_applied, "a snapshot")
    leader.trigger().purge_log(index_of(held.snapshot))
    await leader.wait(10).metrics(lambda m: m.purged == m.snapshot, "a purge")


async def test_a_new_member_catches_up_while_clients_write_and_the_log_is_purged_often() -> None:
    """The snapshot transfer takes five seconds, while the leader builds a new snapshot every half second."""
    policy = SnapshotPolicy.LogsSinceLast(100)
    config = Config(snapshot_policy=policy, max_in_snapshot_log_to_keep=20, purge_batch_size=1)
    async with memory_cluster(1, config=config, snapshots=SlowDisk) as cluster:
        leader = cluster.raft("n1")
        await compacted(leader)
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"), blocking=False)
        for _ in range(150):
            await leader.client_write_many([Put(f"c{number}", b"v") for number in range(10)])
            await asyncio.sleep(0.05)
        assert (
            index_of(cluster.raft("n2").metrics().value.last_applied)
            >= (leader.metrics().value.last_log_index or 0) - 20
        )
        assert cluster.hub.counts["snapshot_offset"] == 1
        await leader.client_write_many([Put(f"c{number}", b"v") for number in range(200)])
        await leader.wait(10).metrics(lambda m: index_of(m.purged) > index_of(m.last_log_id) - 150, "a purge")


async def test_for_a_member_that_is_down_no_snapshot_is_read_and_no_log_kept() -> None:
    opened: list[str] = []

    class Watched(MemorySnapshotStorage):
        async def source(self) -> SnapshotSource | None:
            opened.append(self.disk.name)
            return await super().source()

    policy = SnapshotPolicy.LogsSinceLast(100)
    config = Config(snapshot_policy=policy, max_in_snapshot_log_to_keep=20, purge_batch_size=1)
    async with memory_cluster(1, ["n2"], config=config, snapshots=Watched) as cluster:
        leader = cluster.raft("n1")
        await asyncio.sleep(2 * FIRST_CHECK_SECONDS)  # the background check would read a snapshot too
        await cluster.kill("n2")
        for _ in range(60):
            await leader.client_write_many([Put(f"c{number}", b"v") for number in range(10)])
            await asyncio.sleep(1)
        assert opened == []
        assert len(cluster.log("n1")) <= 150
        await cluster.start("n2")
        await cluster.applied(leader.metrics().value.last_log_index or 0, "n2")
        assert opened.count("n1") == 1


@pytest.mark.claim("rule-snapshot-whose-answer")
@pytest.mark.parametrize("loss", ["connection", "restart"])
async def test_a_snapshot_whose_response_alone_was_lost_is_sent_once(loss: str) -> None:
    config = Config(snapshot_policy=SnapshotPolicy.Never(), max_in_snapshot_log_to_keep=0, purge_batch_size=1)
    async with memory_cluster(1, config=config, snapshots=SlowDisk, machine=SlowRestore) as cluster:
        leader = cluster.raft("n1")
        await compacted(leader)
        SlowDisk.received = 0
        await cluster.start("n2")
        await leader.add_learner("n2", cluster.address("n2"), blocking=False)
        await cluster.eventually(lambda: cluster.disk("n2").snapshot is not None, "it is published there")
        if loss == "connection":
            cluster.hub.cut("n1", "n2", silent=False)
            await asyncio.sleep(0.5)
            cluster.hub.heal()
        else:
            await cluster.restart("n2")
        await cluster.applied(leader.metrics().value.last_log_index or 0, "n2")
        assert SlowDisk.received == (await leader.status()).snapshot_size_bytes
