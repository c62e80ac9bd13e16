"""The backup between the trial of a release's migrations and the recording of its types."""

import asyncio
import os

import pytest

from core.node.way_back.sites import THREE, Counted, Notes, Picky, Shouting, fill_disk
from raftkit_core import read_backup
from raftkit_core.errors import ConditionFailed, Overloaded
from raftkit_core.offline.backup_folder import DAY_SECONDS
from raftkit_core.offline.scrub import other_copies, scrub_backups
from raftkit_core.services.backups.before_upgrade import ADDED_TYPES_SECONDS
from raftkit_core.services.backups.saver import BackupSaver
from raftkit_core.testing.virtual_time import WALL_START, VirtualClock

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def saved(folder):
    return sorted(folder.rglob("*-before_upgrade.snapshot"))


async def deploy(site, machine, **more):
    for name in THREE.split():
        await site.stop(name)
        await site.start(name, machine=machine, **more)
        await asyncio.sleep(4)


async def test_the_voters_save_the_data_before_a_migration_and_scrub_deletes_it(site):
    await site.with_backup()
    await site.start(THREE)
    await deploy(site, Shouting)
    assert await site.served(Shouting) == "N"
    files = saved(site.folder)
    assert len({file.parent for file in files}) == len(files) >= 2
    assert {(await read_backup(file, Notes)).notes["a"] for file in files} == {"new"}
    await site.stop()
    data = files[0].parent.parent
    (data / "replaced-1").mkdir()
    assert scrub_backups(data, "default") == files[:1]
    assert other_copies(data, site.folder) == [site.folder, data / "replaced-1"]


@pytest.mark.parametrize(
    ("machine", "backups", "count"),
    [(Notes, "named", 0), (Counted, None, 0), (Counted, "named", 1), (Shouting, False, 0), (Shouting, "named", 1)],
)
async def test_what_gets_a_backup(site, machine, backups, count):
    await site.with_backup("n1")
    for _ in range(2):
        await site.start("n1", "n1", machine, backups=backups and site.folder / backups)
        await machine(site.running["n1"], timeout=10).put("b", "")
        await site.stop()
    assert len(saved(site.folder)) == count


async def test_a_migration_without_room_waits_and_names_the_folder(site):
    await site.with_backup()
    folder = site.folder / "backups"
    with pytest.MonkeyPatch.context() as patch:
        fill_disk(patch, folder)
        await site.start(THREE, machine=Shouting, backups=folder)
        await asyncio.sleep(6)
        for raft in site.running.values():
            with pytest.raises(Overloaded, match=f"no backup could be saved first: {folder} needs") as raised:
                await Shouting(raft, timeout=2).get("a")
            assert "release" not in raised.value.hint
        await site.stop()
        await site.start(THREE, backups=False)
        assert await site.served() == "new"
        await deploy(site, Shouting, backups=folder)
    assert await site.served(Shouting) == "N"


async def test_added_types_go_on_if_the_folder_hangs(site, monkeypatch):
    await site.with_backup("n1")
    monkeypatch.setattr(BackupSaver, "save", lambda *arguments: asyncio.Event().wait())
    raft = await site.start("n1", "n1", Counted, backups=site.folder / "backups")
    await asyncio.sleep(ADDED_TYPES_SECONDS + 3)
    await Counted(raft, timeout=1).put("a", "later")


async def test_the_file_expires_by_the_date_of_the_majority(site):
    await site.with_backup()
    more = {"backups": site.folder / "backups", "settings": {"backup_interval_ms": 20_000}}
    await site.start("n1 n2", machine=Shouting, **more)
    await site.start("n3", machine=Shouting, clock=VirtualClock(wall_start=WALL_START + 365 * DAY_SECONDS), **more)
    await site.served(Shouting)
    files = saved(site.folder)
    await asyncio.sleep(45)
    assert saved(site.folder) == files != []
    for file in files:
        os.utime(file, (file.stat().st_mtime - 31 * DAY_SECONDS,) * 2)
    await asyncio.sleep(25)
    assert saved(site.folder) == []


async def test_a_file_gets_its_30_days_if_it_serves_a_later_upgrade_or_the_clock_was_behind(site):
    await site.with_backup("n1")
    more = {"backups": site.folder / "backups", "settings": {"backup_interval_ms": 20_000}}
    await site.start("n1", "n1", Counted, **more)
    await asyncio.sleep(5)
    await site.stop()
    (file,) = saved(site.folder)
    os.utime(file, (WALL_START - 40 * DAY_SECONDS,) * 2)

    class Later(Counted, Shouting, name="notes/1"):
        pass

    await site.start("n1", "n1", Later, clock=(clock := VirtualClock(wall_start=0)), **more)
    assert await site.served(Later) == "N"
    clock._wall_start = WALL_START
    await asyncio.sleep(45)
    assert saved(site.folder) == [file]


@pytest.mark.parametrize("dry_run", [False, True])
async def test_a_running_cluster_refuses_a_backup_that_it_cannot_migrate(site, dry_run):
    file = await site.with_backup("n1")
    raft = await site.start("n1", "n1", Picky)
    assert await site.served(Picky) == "new"
    with pytest.raises(ConditionFailed, match=r"too old.*nothing was restored"):
        await raft.admin.restore(file, dry_run=dry_run)
    assert await site.served(Picky) == "new"


async def test_a_restore_outlasts_a_trial_that_is_longer_than_a_request(site):
    file = await site.with_backup("n1")
    raft = await site.start("n1", "n1", Shouting)
    await site.served(Shouting)
    service = raft._services.restore
    trial = service.try_migrations

    async def slowly(*arguments):
        await asyncio.sleep(45)
        return await trial(*arguments)

    service.try_migrations = slowly
    await raft.admin.restore(file)
    assert await site.served(Shouting) == "O"
