"""A node whose log is deleted while it runs promises nothing more, and keeps its memory."""

import asyncio
import errno
import os
from types import SimpleNamespace

import pytest
from in_folders import POLICY, damage_events, in_folders, value_of
from live_folders import copy_folder, delete_folder
from waiting import eventually

from raftkit_core.admin.health import next_step, verdict, why_not_stop
from raftkit_core.errors import NeedsRejoin, RaftError
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch
from raftkit_core.services.health.space import fullest_disk
from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.storage.guard import damage_error
from raftkit_core.types.kv import Put
from raftkit_core.types.space import Space, UsesDisk

pytestmark = pytest.mark.slow


def replace_by_a_copy(folder):
    copy = copy_folder(folder, folder.with_name("copy"))
    delete_folder(folder)
    copy.rename(folder)


DELETIONS = {
    "replaced folder": ("segments:log", replace_by_a_copy),
    "replaced folder of SQLite": ("sqlite:raft.db", replace_by_a_copy),
    "data folder": ("segments:log", delete_folder),
    "log folder": ("segments:log", lambda folder: delete_folder(folder / "log")),
    "moved folder": ("segments:log", lambda folder: folder.rename(folder.with_name("moved"))),
    "data folder of SQLite": ("sqlite:raft.db", delete_folder),
    "database": ("sqlite:raft.db", lambda folder: (folder / "raft.db").unlink()),
    "write-ahead log": ("sqlite:raft.db", lambda folder: (folder / "raft.db-wal").unlink()),
}


@pytest.mark.parametrize("deleted", DELETIONS)
@pytest.mark.thorough(unless="^data folder$")
async def test_a_leader_without_a_log_transfers_the_leadership_and_acknowledges_nothing(tmp_path, deleted):
    storage, delete = DELETIONS[deleted]
    async with in_folders(tmp_path, storage=storage) as cluster:
        await cluster.write(5)
        lost = await cluster.leader()
        term = lost.metrics().value.current_term
        delete(cluster.folder(lost.id))
        await eventually(lambda: NodeAccess(lost).vitals().has_lost_log and not lost.is_leader)
        leader = await cluster.leader()
        assert leader.metrics().value.current_term == term + 1
        end = lost.metrics().value.last_log_id
        await cluster.write(5)
        assert lost.metrics().value.last_log_id == end
        assert lost.fatal is None

        status = await cluster.status()
        assert verdict(status)[0] == "degraded"
        assert why_not_stop(status, leader.id) is not None
        assert why_not_stop(status, lost.id) is None
        assert f"raftkit snapshot save FILE --stale --node {lost.id}" in next_step(status)

        await cluster.stop(leader.id)  # the third node now needs the lost one's vote
        await asyncio.sleep(3 * leader.config.election_timeout_max_ms / 1000)
        assert not any(raft.is_leader for raft in cluster.rafts.values())


async def test_the_only_node_keeps_its_memory_even_if_a_write_fails_before_it_looks(tmp_path, monkeypatch):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 3600.0)
    async with in_folders(tmp_path, 1) as cluster:
        await cluster.write(5)
        raft = cluster.rafts["n1"]
        await cluster.snapshot(raft)
        delete_folder(cluster.folder("n1"))
        with pytest.raises(RaftError):
            await raft.write(Put("large", bytes(500_000)), timeout=1)  # this needs a new segment
        assert raft.fatal is None
        assert NodeAccess(raft).vitals().has_lost_log
        assert "n1 has lost its log" in verdict(await cluster.status())[1]

        source = await raft.get_snapshot()
        assert value_of(4) in b"".join([chunk async for chunk in source.open(0)])
        await source.close()


@pytest.mark.thorough
async def test_a_node_without_a_log_rejoins_if_the_others_are_a_quorum(tmp_path):
    async with in_folders(tmp_path, policy=POLICY, rejoin_after_damage=True) as cluster:
        await cluster.write(50)
        lost = await cluster.leader()
        delete_folder(cluster.folder(lost.id))
        await eventually(lambda: lost.fatal)
        assert isinstance(lost.fatal, NeedsRejoin)
        await cluster.stop(lost.id)
        raft = await cluster.start(lost.id)
        await eventually(lambda: raft.joining is None)
        await cluster.has_all_keys(lost.id)


@pytest.mark.thorough
async def test_a_node_without_a_log_keeps_running_while_the_others_are_no_quorum(tmp_path):
    async with in_folders(tmp_path, policy=POLICY, rejoin_after_damage=True) as cluster:
        await cluster.write(5)
        await cluster.stop((await cluster.follower()).id)
        lost = await cluster.follower()
        delete_folder(cluster.folder(lost.id))
        await eventually(lambda: any("does not rejoin by itself" in each for each in damage_events(lost)))
        assert lost.fatal is None
        assert not (cluster.folder(lost.id) / "rejoining").exists()


async def test_a_database_behind_a_symbolic_link_is_not_missing(tmp_path):
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1/raft.db").symlink_to(tmp_path / "elsewhere.db")
    async with in_folders(tmp_path, 1, storage="sqlite:raft.db") as cluster:
        await cluster.write(5)
        raft = cluster.rafts["n1"]
        assert await raft._adapters.folder.look([raft._adapters.storage]) == ([None], None)
        (tmp_path / "elsewhere.db-wal").unlink()
        await eventually(lambda: NodeAccess(raft).vitals().has_lost_log)


async def test_a_write_that_meets_damage_leaves_the_node_its_memory(tmp_path):
    def write(batch):
        raise damage_error("raft.db", subject="log", verb="write", what="a page is malformed")

    async with in_folders(tmp_path, 1, storage="sqlite:raft.db") as cluster:
        await cluster.write(5)
        raft = cluster.rafts["n1"]
        raft._adapters.storage.write = write
        with pytest.raises(RaftError):
            await raft.write(Put("k", b""), timeout=0.5)
        await eventually(lambda: any("a page is malformed" in each for each in damage_events(raft)))
        assert raft.fatal is None
        assert NodeAccess(raft).vitals().has_lost_log
        await cluster.has_all_keys("n1")


class InFolder(UsesDisk):
    def __init__(self, folder):
        self.folder = folder

    def local_folder(self):
        return self.folder


def test_only_a_folder_that_has_existed_and_is_certainly_gone_counts(tmp_path):
    never, deleted, looping = (InFolder(tmp_path / name) for name in ("never", "deleted", "looping"))
    deleted.folder.mkdir()
    looping.folder.mkdir()
    folder = DataFolder(tmp_path, "n1")
    assert folder.watch([never, deleted, looping])
    deleted.folder.rmdir()
    looping.folder.rmdir()
    looping.folder.symlink_to(looping.folder)
    assert [folder.missing_path(each) for each in (never, deleted, looping)] == [None, deleted.folder, None]


def test_a_disk_that_cannot_be_measured_is_a_warning(tmp_path):
    disk = fullest_disk([tmp_path, tmp_path / "absent"])
    assert disk.free_bytes is not None
    assert Space(disk_error=disk.error).warning() == f"cannot measure its disk: {os.strerror(errno.ENOENT)}"


@pytest.mark.parametrize(("total", "free", "is_named"), [(40, 16, False), (40, 15, True), (0, 0, False)])
def test_exhausted_inodes_are_named(tmp_path, monkeypatch, total, free, is_named):
    stats = SimpleNamespace(f_files=total, f_favail=free, f_frsize=4096, f_blocks=10**6, f_bfree=10**6, f_bavail=10**6)
    monkeypatch.setattr(os, "statvfs", lambda folder: stats)
    warning = Space(free_inodes=fullest_disk([tmp_path]).free_inodes).warning()
    assert warning == (
        f"has {free} free inodes on its disk, and stops when it cannot create a file" if is_named else None
    )
