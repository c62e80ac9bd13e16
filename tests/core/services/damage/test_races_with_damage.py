"""Files are damaged at the worst moment, on simulated disks and in virtual time."""

import asyncio

import pytest

from raftkit_core import AutopilotPolicy, Config
from raftkit_core.errors import PeerBusy, StorageError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch
from raftkit_core.storage.data_folder import RestartToRejoin
from raftkit_core.testing import Simulation
from raftkit_core.types.kv import Put
from raftkit_core.types.soundness import LOG
from selftest.nodes.durable_machines import DurableKv
from selftest.nodes.sim_files import (
    LOG_FOLDER,
    MANIFEST,
    SNAPSHOT_FILE,
    FileDisk,
    FileLog,
    FileSnapshots,
    PlainFileLog,
)

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def on_file_disks(log=FileLog, **options):
    def prepare(sim):
        sim.disks.update({node: FileDisk(node, sim.stream(node), sim.oracle, 10) for node in sim.ids})
        sim.processes.make_snapshots = FileSnapshots
        sim.processes.joining = {node: ([sim.address(each).peer for each in sim.ids], {}) for node in sim.ids}

    return Simulation(1, config=Config(rejoin_after_damage=True), storage=log, faults=prepare, **options)


async def a_follower(sim):
    leader = await sim.settle()
    await sim.write(Put("a", b"1"))
    await sim.settle()
    return next(node for node in sim.ids if node != leader)


async def test_the_place_of_the_snapshot_is_saved_in_turn_with_the_log(monkeypatch):
    async def late(self, usual=file_watch.FileWatch._list_state):
        await is_writing.wait()
        await usual(self)

    is_writing = asyncio.Event()
    monkeypatch.setattr(file_watch.FileWatch, "_list_state", late)
    async with on_file_disks() as sim:
        disk = sim.disk(await a_follower(sim))
        disk.hung = True
        await sim.write(Put("a", b"2"))
        await sim.run_for(0.1)
        is_writing.set()
        await sim.run_for(0.5)
        assert not disk.identity.has_snapshot_in
        disk.hung = False
        await sim.eventually(lambda: disk.identity.has_snapshot_in, "the place of the snapshot")
        sim.check()


async def test_a_first_snapshot_that_vanishes_at_once_is_damage(monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 3600.0)
    async with on_file_disks() as sim:
        node = await a_follower(sim)
        disk = sim.disk(node)
        await sim.raft(await sim.leader()).set_autopilot(AutopilotPolicy(3, ("n*",)))
        sim.raft(node).trigger().snapshot()
        await sim.eventually(lambda: disk.snapshot, "a snapshot")
        sim.raft(node).trigger().purge_log(1)
        await sim.eventually(lambda: disk.last_purged, "a purge")
        sim.crash(node)
        disk.delete(SNAPSHOT_FILE)
        with pytest.raises(RestartToRejoin):
            await sim.restart(node)


async def test_a_durable_machine_without_a_snapshot_lists_none():
    async with on_file_disks() as sim:
        node = await a_follower(sim)
        disk = sim.disk(node)
        assert disk.identity.has_snapshot_in
        await sim.restart(node, machine_on=DurableKv)
        await sim.eventually(lambda: not disk.identity.has_snapshot_in, "an identity without a snapshot")


async def test_a_job_that_saves_the_identity_does_not_stop_a_node_without_a_log():
    async with on_file_disks() as sim:
        node = await a_follower(sim)
        raft = sim.raft(node)
        sim.disk(node).delete(LOG_FOLDER)
        await sim.eventually(lambda: NodeAccess(raft).vitals().has_lost_log, "the loss")
        NodeAccess(raft).run_beside(raft._core.writer.in_turn(raft._identity.save_format), "levels")
        await sim.run_for(1)
        assert raft.fatal is None


async def test_a_node_with_a_flaw_in_its_log_still_notices_a_deleted_file():
    async with on_file_disks(PlainFileLog) as sim:
        node = await a_follower(sim)
        raft = sim.raft(node)
        raft._services.status._repair.found(LOG, StorageError("an entry has another checksum"))
        await sim.run_for(2)
        assert (NodeAccess(raft).vitals().damaged, NodeAccess(raft).vitals().has_lost_log) == ((LOG,), False)
        sim.disk(node).delete(MANIFEST)
        await sim.run_for(1)
        assert NodeAccess(raft).vitals().has_lost_log


async def test_a_node_that_loses_its_log_during_an_installation_refuses_the_snapshot():
    async with on_file_disks() as sim:
        node = await a_follower(sim)
        leader = sim.raft(await sim.leader())
        vote, disk = sim.inside(node).engine.vote, sim.disk(node)
        sim.isolate(node)
        await sim.write(Put("a", b"2"))
        leader.trigger().snapshot()
        await sim.run_for(0.1)
        disk.hung = True
        installing = asyncio.ensure_future(sim.raft(node).install_full_snapshot(vote, await leader.get_snapshot()))
        await sim.eventually(lambda: sim.inside(node).engine.is_installing, "the installation")
        disk.delete(LOG_FOLDER)
        await sim.eventually(lambda: NodeAccess(sim.raft(node)).vitals().has_lost_log, "the loss")
        disk.hung = False
        with pytest.raises(PeerBusy, match="is gone"):
            await installing
