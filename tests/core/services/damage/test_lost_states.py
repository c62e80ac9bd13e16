"""A node whose durable state machine is damaged or gone keeps what its next start needs to rebuild it."""

import asyncio
import shutil

import pytest
from in_folders import in_folders
from waiting import eventually

from raftkit_core.config import LogsSinceLast
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.damage import file_watch
from raftkit_core.services.health import obsolete_snapshots, space
from raftkit_core.testing.cluster import outcome
from raftkit_sqlite import SqliteKvStateMachine

pytestmark = pytest.mark.slow


def sole_node(root):
    purging = {"snapshot_policy": LogsSinceLast(50), "max_in_snapshot_log_to_keep": 0}
    return in_folders(root, 1, state_machine="sqlite-kv:kv.db", purge_batch_size=1, **purging)


async def lose_state(cluster):
    (cluster.folder("n1") / "kv.db").rename(cluster.root / "kv.db")
    await cluster.write(1)
    await eventually(lambda: NodeAccess(cluster.rafts["n1"]).vitals().damaged)


async def check_restart(cluster):
    await cluster.stop("n1")
    await cluster.start("n1")
    await cluster.has_all_keys("n1")


@pytest.mark.parametrize("had", ["the whole log", "a snapshot", "neither"])
@pytest.mark.thorough(unless="neither")
async def test_all_writes_survive_the_loss(tmp_path, had):
    async with sole_node(tmp_path) as cluster:
        raft = cluster.rafts["n1"]
        await cluster.write(10 if had == "the whole log" else 60)
        if had != "the whole log":
            await eventually(lambda: raft.metrics().value.purged)
        if had == "a snapshot":
            await cluster.snapshot(raft)
        before = raft.metrics().value.snapshot
        await lose_state(cluster)
        await cluster.write(200)
        raft.trigger().purge_log(1000)
        await cluster.write(1)
        await eventually(lambda: (raft.metrics().value.snapshot != before) == (had == "neither"))
        await check_restart(cluster)


async def test_an_old_snapshot_stays_until_the_state_is_back(tmp_path, monkeypatch):
    monkeypatch.setattr(obsolete_snapshots, "LOOK_FOR_OBSOLETE_SECONDS", 0.02)
    async with sole_node(tmp_path) as cluster:
        raft = cluster.rafts["n1"]
        await cluster.snapshot(raft)
        await cluster.write(120)
        await eventually(lambda: not raft._core.engine.state.has_usable_snapshot)
        monkeypatch.setattr(SqliteKvStateMachine, "snapshot", None)
        await lose_state(cluster)
        purged = raft.metrics().value.purged
        await (await raft.get_snapshot()).close()
        await cluster.write(120)
        await asyncio.sleep(0.3)
        assert (tmp_path / "n1/snapshots/current.snapshot").exists()
        assert raft.metrics().value.purged == purged

        (tmp_path / "kv.db").rename(tmp_path / "n1/kv.db")
        await eventually(lambda: not (tmp_path / "n1/snapshots/current.snapshot").exists())
        await cluster.write(120)
        await eventually(lambda: raft.metrics().value.purged != purged)


async def test_a_short_disk_is_freed_only_behind_a_new_snapshot(tmp_path, monkeypatch):
    async with sole_node(tmp_path) as cluster:
        metrics = cluster.rafts["n1"].metrics()
        await lose_state(cluster)
        await cluster.write(100)
        monkeypatch.setattr(space, "fullest_disk", lambda folders: space.Disk(2**20, 2**30))
        await eventually(lambda: metrics.value.purged == metrics.value.snapshot == metrics.value.last_applied)
        await check_restart(cluster)


async def test_the_state_is_never_saved_from_an_older_copy(tmp_path):
    async with sole_node(tmp_path) as cluster:
        await cluster.stop("n1")
        shutil.copy(tmp_path / "n1/kv.db", tmp_path / "copy")
        await cluster.start("n1")
        await cluster.write(200)
        await check_restart(cluster)
        raft = cluster.rafts["n1"]
        (tmp_path / "copy").replace(tmp_path / "n1/kv.db")
        await asyncio.gather(*(outcome(raft.kv_list("k")) for _ in range(5)))  # these want further connections
        await cluster.write(1)
        await eventually(lambda: raft.metrics().value.snapshot, 20)
        await cluster.stop("n1")
        for path in tmp_path.glob("n1/kv.db*"):
            path.unlink()
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize("files", ["kv.db", "kv.db*", "kv.db-wal"])
async def test_a_stop_saves_a_state_whose_loss_is_not_noticed_yet(tmp_path, monkeypatch, files):
    monkeypatch.setattr(file_watch, "LOOK_SECONDS", 10**6)
    async with sole_node(tmp_path) as cluster:
        await cluster.write(10)
        for path in cluster.folder("n1").glob(files):
            path.unlink()
        await cluster.write(100)
        await eventually(lambda: cluster.rafts["n1"].metrics().value.purged)
        await check_restart(cluster)
