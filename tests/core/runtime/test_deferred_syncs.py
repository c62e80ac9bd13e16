"""A durable state machine may defer its syncs. No purge then passes what it has synced."""

import asyncio
from random import Random

import pytest

from raftkit_core import Config
from raftkit_core.errors import StorageError
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.simulation.sim_disk import SimDisk
from raftkit_core.types.kv import CompareAndSet
from raftkit_core.types.log_id import index_of
from raftkit_core.types.session import SessionSerial
from selftest.nodes.durable_machines import DeferringKv, DurableKv

pytestmark = pytest.mark.virtual_time


class Gated(DeferringKv):
    def __init__(self, disk):
        super().__init__(disk)
        self.gate, self.syncs = asyncio.Event(), 0

    async def _sync(self):
        self.syncs += 1
        state = self._state
        await self.gate.wait()
        await self._write(("synced machine", state))


async def put(raft, count):
    return [await raft.kv_put("k", b"v") for _ in range(count)][-1].revision


async def test_a_purge_waits_for_the_sync_and_writes_do_not():
    disk = SimDisk("n1")
    async with memory_cluster(1, machine=lambda: Gated(disk)) as cluster:
        raft = await cluster.leader()
        first = await put(raft, 5)
        assert (raft.machine.syncs, disk.machine.applied) == (0, None)
        raft.trigger().purge_log(first)
        last = await put(raft, 5)
        raft.trigger().purge_log(last)
        await asyncio.sleep(1)
        assert (raft.machine.syncs, raft.metrics().value.purged) == (1, None)
        raft.machine.gate.set()
        await raft.wait(5).metrics(lambda now: index_of(now.purged) == last)
        assert (raft.machine.syncs, disk.machine.applied.index) == (2, last)


async def test_what_a_snapshot_covers_is_purged_only_after_a_sync_too():
    async with memory_cluster(1, machine=lambda: Gated(SimDisk("n1")), config=Config(purge_batch_size=1)) as cluster:
        raft = await cluster.leader()
        covered = await put(raft, 5)
        raft.trigger().snapshot()
        await raft.wait(5).metrics(lambda now: now.snapshot is not None)
        raft.trigger().purge_log(await put(raft, 5))
        await asyncio.sleep(1)
        assert raft.metrics().value.purged is None, "the node would depend on its snapshot"
        raft.machine.gate.set()
        await raft.wait(5).metrics(lambda now: index_of(now.purged) >= covered)


async def test_after_a_power_loss_the_node_replays_commands_and_sessions():
    disk = SimDisk("n1", Random(1))
    async with memory_cluster(1, machine=lambda: DeferringKv(disk)) as cluster:
        raft = await cluster.leader()
        raft.trigger().purge_log(synced := await put(raft, 3))
        await raft.wait(5).metrics(lambda now: index_of(now.purged) == synced)
        once = SessionSerial((await raft.open_session(600)).ref, 1, 0)
        written = await raft.write(CompareAndSet("k", b"v", b"w"), session=once)
        disk.unsynced_machines.clear()
        disk.crash()
        await cluster.kill("n1")
        assert disk.machine.applied.index == synced
        raft = await cluster.start("n1")
        assert (await raft.kv_get("k")).value == b"w"
        again = await raft.write(CompareAndSet("k", b"v", b"w"), session=once)
        assert (again.log_id, again.data) == (written.log_id, written.data)


async def test_a_failed_sync_stops_the_node_and_purges_nothing():
    disk = SimDisk("n1")
    async with memory_cluster(1, machine=lambda: DeferringKv(disk)) as cluster:
        raft = await cluster.leader()
        last = await put(raft, 3)
        disk.fail_writes = StorageError("the sync has failed")
        raft.trigger().purge_log(last)
        await asyncio.sleep(1)
        assert "the sync has failed" in raft.metrics().value.fatal
        assert cluster.disk("n1").last_purged is None


async def test_a_wrapper_that_does_not_pass_the_request_on_keeps_every_sync():
    class Wrapper(DeferringKv):
        defer_syncs = DurableKv.defer_syncs

    disk = SimDisk("n1")
    async with memory_cluster(1, machine=lambda: Wrapper(disk)) as cluster:
        assert await put(await cluster.leader(), 3) == disk.machine.applied.index
