"""The backups that a node saves by itself into a named folder."""

import asyncio
import os
import shutil

import pytest

from core.node.way_back.sites import THREE, Notes, Shouting, fill_disk
from raftkit_core import read_backup
from raftkit_core.offline import backup_folder
from raftkit_core.offline.backup_folder import DAY_SECONDS, BackupFolder
from raftkit_core.util.loop_thread import thread_pool

pytestmark = pytest.mark.virtual_time

OFTEN = {"backup_interval_ms": 10_000, "backups_kept": 2}


def saved(folder):
    return sorted(folder.glob("raftkit-*"))


async def test_a_node_saves_keeps_the_newest_and_says_when_that_fails(site):
    folder = site.folder / "backups"
    raft = await site.start("n1", "n1", backups=folder, settings=OFTEN)
    await Notes(raft, timeout=10).put("a", "1")
    await asyncio.sleep(12)
    (folder / "mine.snapshot").touch()
    await asyncio.sleep(40)
    assert len(saved(folder)) == 3, "two, and the first of the day"
    assert (folder / "mine.snapshot").exists()
    assert (await read_backup(saved(folder)[-1], Notes)).notes == {"a": "1"}
    assert (await raft.status()).backed_up_at_ms == pytest.approx(1000 * saved(folder)[-1].stat().st_mtime, abs=1)
    assert (await raft.admin.health()).warnings == []

    shutil.rmtree(folder)
    folder.touch()
    await asyncio.sleep(12)
    health = await raft.admin.health()
    assert health.is_ok
    assert [each.partition(":")[0] for each in health.warnings] == ["n1 cannot save backups"]
    folder.unlink()
    await asyncio.sleep(12)
    assert (await raft.admin.health()).warnings == []


@pytest.mark.slow
async def test_a_restart_adds_no_backup_and_by_default_there_is_none(site):
    folder = site.folder / "backups"
    for _ in range(3):
        await site.start("n1", "n1", backups=folder)
        await asyncio.sleep(10)
        await site.stop()
    assert len(saved(folder)) == 1
    await site.start("n1", "n1", settings=OFTEN)
    await asyncio.sleep(30)
    assert not (site.folder / "n1/backups").exists()


@pytest.mark.slow
async def test_nodes_that_share_a_folder_take_turns(site):
    folder = site.folder / "backups"
    await site.start(THREE, backups=folder, settings={"backup_interval_ms": 30_000})
    await asyncio.sleep(15)
    first = len(saved(folder))
    await asyncio.sleep(90)
    assert len(saved(folder)) == first + 3
    await site.stop("n1")
    await asyncio.sleep(62)
    assert len(saved(folder)) == first + 5


@pytest.mark.slow
async def test_no_member_of_a_restored_cluster_saves_a_backup_before_it_serves(site):
    file = await site.with_backup()
    await site.lose(THREE)
    await site.line("n1").restore(file)
    await site.start("n1 n2", backups=site.folder / "backups", settings=OFTEN)
    await asyncio.sleep(30)
    assert site.running["n2"].cluster_id == site.running["n1"].cluster_id
    assert saved(site.folder / "backups") == []


@pytest.mark.slow
async def test_a_full_folder_is_pruned_to_a_lower_setting_and_no_further(site):
    folder = site.folder / "backups"
    await site.start("n1", "n1", backups=folder, settings=OFTEN | {"backups_kept": 9})
    await asyncio.sleep(70)
    before = saved(folder)
    await site.stop()
    with pytest.MonkeyPatch.context() as patch:
        fill_disk(patch, folder)
        raft = await site.start("n1", "n1", backups=folder, settings=OFTEN)
        await asyncio.sleep(40)
        (warning,) = (await raft.admin.health()).warnings
    assert "lower backups_kept" in warning
    assert saved(folder) == [before[0], *before[-2:]]


async def test_pruning_keeps_the_first_of_seven_earlier_days_and_reads_a_file_once(tmp_path, monkeypatch):
    read = []
    monkeypatch.setattr(backup_folder, "inspect", read.append)
    folder = BackupFolder(tmp_path)
    files = []
    for half_day in range(22):
        files.append(folder.new_file("a" * 32, None))
        files[-1].touch()
        os.utime(files[-1], (half_day * DAY_SECONDS / 2,) * 2)
        folder.prune("a" * 32, 2, pytest.fail, days=7)
    (other := folder.new_file("b" * 32, None)).touch()
    folder.prune("a" * 32, 2, pytest.fail, days=7)
    assert set(saved(tmp_path)) == {*files[6:20:2], *files[20:], other}
    assert len(read) == len(set(read))


async def test_a_wrong_clock_on_one_of_the_nodes_leaves_backups_of_earlier_days(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_folder, "inspect", lambda path: None)
    folder = BackupFolder(tmp_path)
    for hour in range(0, 240, 4):
        (file := folder.new_file("a" * 32, None)).touch()
        os.utime(file, (3600 * hour + (2 * DAY_SECONDS if hour % 12 == 0 else 0),) * 2)
        folder.prune("a" * 32, 2, pytest.fail, days=7)
    assert min(path.stat().st_mtime for path in saved(tmp_path)) < 6 * DAY_SECONDS


@pytest.mark.slow
async def test_the_folder_gets_no_thread_that_the_node_needs(site, monkeypatch):
    pools = set()
    matching = BackupFolder._matching
    monkeypatch.setattr(BackupFolder, "_matching", lambda *each: pools.add(thread_pool.get()) or matching(*each))
    await site.with_backup("n1", backups=site.folder / "backups")
    await site.start("n1", "n1", Shouting, backups=site.folder / "backups", settings=OFTEN)
    await asyncio.sleep(15)
    assert pools == {"backups"}
