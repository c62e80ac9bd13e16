"""A node with a durable state machine neither keeps nor reads a snapshot that it cannot use."""

import asyncio
from types import SimpleNamespace

import pytest
from in_folders import damage_events, flip, in_folders
from msgspec import UNSET
from waiting import eventually

from raftkit_core.engine.progress import ProgressState
from raftkit_core.errors import StorageCorrupt
from raftkit_core.services.health import obsolete_snapshots
from raftkit_core.storage import file_snapshots
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_sqlite import SqliteKvStateMachine

pytestmark = pytest.mark.slow

LOOK_SECONDS = 0.01
FILE = "n1/snapshots/current.snapshot"


@pytest.fixture
def lone(tmp_path, monkeypatch):
    monkeypatch.setattr(obsolete_snapshots, "LOOK_FOR_OBSOLETE_SECONDS", LOOK_SECONDS)
    monkeypatch.setattr(obsolete_snapshots, "RETRY_DELETE_SECONDS", LOOK_SECONDS)
    return in_folders(tmp_path, 1, state_machine="sqlite-kv")


async def with_snapshot(cluster, purged_beyond):
    """Return the node, which is ahead of its snapshot. Its log is purged up to that, and ``purged_beyond`` further."""
    raft = cluster.rafts["n1"]
    await cluster.write(100)
    await cluster.snapshot(raft)
    await cluster.write(5)
    index = raft.metrics().value.snapshot.index + purged_beyond
    raft.trigger().purge_log(index)
    await eventually(lambda: (purged := raft.metrics().value.purged) and purged.index == index)
    return raft


async def keeps_snapshot(raft):
    await asyncio.sleep(20 * LOOK_SECONDS)  # nothing must happen
    return raft.metrics().value.snapshot is not None and await raft._adapters.snapshots.current() is not None


@pytest.mark.thorough
async def test_it_is_deleted_after_its_download(lone, tmp_path):
    async with lone as cluster:
        raft = await with_snapshot(cluster, 1)
        await raft._identity.save_snapshot_place(str(tmp_path / "n1/snapshots"))
        assert await keeps_snapshot(raft), "a backup may still come for it"
        source = await raft.get_snapshot()
        assert await keeps_snapshot(raft), "it is being read"
        await source.close()
        await eventually(lambda: raft.metrics().value.snapshot is None)
        assert not (tmp_path / FILE).exists()
        assert raft._identity.current.has_snapshot_in is UNSET
        assert damage_events(raft) == []
        await cluster.stop("n1")
        await cluster.snapshot(await cluster.start("n1"))
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize("reason", ["the log reaches back to it", "the storage cannot delete it"])
@pytest.mark.thorough(unless="the storage cannot delete it")
async def test_it_stays(reason, lone, monkeypatch):
    monkeypatch.setattr(obsolete_snapshots, "UNFETCHED_SECONDS", 0)
    if "storage" in reason:
        monkeypatch.setattr(file_snapshots.FileSnapshotStorage, "delete_obsolete", RaftSnapshotStorage.delete_obsolete)
    async with lone as cluster:
        assert await keeps_snapshot(await with_snapshot(cluster, int("storage" in reason)))


@pytest.mark.thorough
async def test_the_disk_keeps_room_for_the_next_one_if_the_machine_does_not_know_its_size(lone, monkeypatch):
    monkeypatch.setattr(obsolete_snapshots, "UNFETCHED_SECONDS", 0)
    monkeypatch.setattr(SqliteKvStateMachine, "measure_state_bytes", lambda self: asyncio.sleep(0))
    async with lone as cluster:
        await cluster.rafts["n1"].kv_put("large", bytes(500_000))
        raft = await with_snapshot(cluster, 5)
        await eventually(lambda: raft.metrics().value.snapshot is None)
        assert raft._services.space._next_snapshot_bytes(None) > 500_000
        await cluster.stop("n1")
        assert (await cluster.start("n1"))._services.space._next_snapshot_bytes(None) > 500_000


@pytest.mark.parametrize("offset", [30, None], ids=["in the header", "in the data"])
@pytest.mark.thorough(unless="in the header")
async def test_a_start_does_not_mind_damage_in_it(offset, lone, tmp_path, monkeypatch):
    async with lone as cluster:
        await with_snapshot(cluster, 0)
        await cluster.stop("n1")
        flip(tmp_path / FILE, offset)
        monkeypatch.delattr(file_snapshots, "check_file")
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.thorough(unless="True")
async def test_an_empty_machine_still_needs_it(is_damaged, lone, tmp_path):
    async with lone as cluster:
        await with_snapshot(cluster, 0)
        await cluster.stop("n1")
        starting = cluster.start("n1", options={"state_machine": "sqlite-kv:other.db"})
        if is_damaged:
            flip(tmp_path / FILE, 30)
            with pytest.raises(StorageCorrupt):
                await starting
        else:
            await starting
            await cluster.has_all_keys("n1")
        assert (tmp_path / FILE).exists()


@pytest.mark.parametrize("reason", ["the log is lost", "a peer is to get it"])
async def test_it_stays_while_it_is_wanted(reason, lone, monkeypatch):
    async with lone as cluster:
        raft = await with_snapshot(cluster, 1)
        service = raft._services.obsolete_snapshots
        service._keep_for(0)
        assert not service._is_wanted()
        with monkeypatch.context() as patch:
            if "lost" in reason:
                patch.setattr(raft._core.file_faults, "is_withdrawn", True)
            else:
                patch.setitem(raft._core.engine.progress, "n2", SimpleNamespace(state=ProgressState.SNAPSHOT))
            assert service._is_wanted()


async def test_its_deletion_keeps_the_record_of_where_the_state_is(lone, tmp_path, monkeypatch):
    monkeypatch.setattr(obsolete_snapshots, "UNFETCHED_SECONDS", 0)
    async with lone as cluster:
        place = str((tmp_path / "n1/kv.db").resolve())
        await cluster.rafts["n1"]._identity.save_snapshot_place(place)
        raft = await with_snapshot(cluster, 1)
        await eventually(lambda: raft.metrics().value.snapshot is None)
        assert raft._identity.current.has_snapshot_in == place
