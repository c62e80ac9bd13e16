"""The status says how far the snapshot for a new member has come."""

import asyncio

import pytest

from raftkit_core import Config
from raftkit_core.admin.health import ClusterStatus, verdict
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.simulation.sim_disk import SimDisk
from selftest.nodes.durable_machines import DurableKv

pytestmark = pytest.mark.virtual_time


class Slow(DurableKv):
    def __init__(self):
        super().__init__(SimDisk())

    def snapshot(self):
        async def slowly(chunks):
            async for chunk in chunks:
                yield chunk
                await asyncio.sleep(2)

        return slowly(super().snapshot())

    async def restore_all(self, meta, chunks, records):
        await asyncio.sleep(2)
        await super().restore_all(meta, chunks, records)


class SlowToWrite(MemorySnapshotStorage):
    async def sink(self, snapshot_id, *, resume=False):
        sink = await super().sink(snapshot_id, resume=resume)
        write = sink.write

        async def slowly(chunk):
            await asyncio.sleep(0.3)
            await write(chunk)

        sink.write = slowly
        return sink


@pytest.mark.slow
async def test_each_step_is_named_with_its_bytes():
    async with memory_cluster(1, machine=Slow, snapshots=SlowToWrite, config=Config()) as cluster:
        leader = await cluster.leader()
        for number in range(20):
            last = await leader.kv_put(str(number), bytes(500_000))
        leader.trigger().purge_log(last.revision)
        await cluster.start("n2")
        await leader.admin.add_learner("n2", cluster.address("n2"), blocking=False)
        sentences = []
        for _ in range(1200):
            await asyncio.sleep(0.1)
            statuses = {name: await raft.status() for name, raft in cluster.rafts.items()}
            state, sentence = verdict(ClusterStatus(statuses["n1"], statuses, {}))
            sentences.append(sentence.rpartition("; ")[2])
            if state == "healthy" and statuses["n2"].snapshot:
                break
        assert state == "healthy"
        shown = [each.partition(" (") for each in dict.fromkeys(sentences) if "snapshot" in each]
        steps = [step for step, _, _ in shown]
        assert list(dict.fromkeys(steps)) == [
            "n2 waits for a snapshot that the leader is building",
            "n2 is receiving a snapshot",
            "n2 is installing a snapshot",
        ]
        assert min(steps.count(steps[0]), steps.count(steps[-2])) > 2
        assert shown[-2][2].endswith(" of 9.5 MiB)")
