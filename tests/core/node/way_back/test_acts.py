"""``restore``, ``recover`` and ``rejoin`` of the start line: the ways back, and each refusal."""

import asyncio
import os
import shutil

import pytest

from core.node.way_back.sites import THREE, Notes, Picky, Shouting, files_of
from raftkit_cli.invocation.shell_hints import for_shell
from raftkit_core import AutopilotPolicy, open_raft
from raftkit_core.errors import (
    ConfigError,
    IdentityError,
    LevelMismatch,
    Overloaded,
    QuorumNotEnough,
    RaftError,
    StorageCorrupt,
    StorageError,
    StorageLocked,
)
from raftkit_core.node import acts
from raftkit_core.offline.backup_folder import BackupFolder
from raftkit_core.storage.segments.log_storage import SegmentLogStorage

pytestmark = pytest.mark.virtual_time

FIVE = "n1 n2 n3 n4 n5"


async def refused(site, act, kind, match):
    stopped = [path for path in site.folder.iterdir() if path.name not in site.running]
    before = list(map(files_of, stopped))
    with pytest.raises(kind, match=match) as raised:
        await act
    assert list(map(files_of, stopped)) == before
    assert "raftkit " not in (raised.value.hint or "") or kind is ConfigError
    return raised.value


async def test_a_restored_machine_serves_once_the_others_have_rejoined(site):
    file = await site.with_backup()
    assert "replaced-1" in await site.line("n2").restore(file)
    raft = await site.start("n2")
    await asyncio.sleep(3)
    with pytest.raises(Overloaded, match="once these have joined: n1, n3"):
        await Notes(raft).put("a", "early")
    for consistency in "linearizable", "lease":
        with pytest.raises(QuorumNotEnough):
            await Notes(raft, consistency=consistency, timeout=1).get("a")
    health = await raft.admin.health()
    assert (health.is_ok, health.state) == (False, "waiting")
    await site.line("n1").rejoin()
    await site.start("n1")
    await asyncio.sleep(5)
    assert await site.writers() == set()
    await site.line("n3").rejoin()
    await site.start("n3")
    assert await site.served() == "old"
    assert len(await site.writers()) == 1


@pytest.mark.slow
async def test_replaced_data_opens_as_a_data_folder(site):
    file = await site.with_backup("n1")
    await site.line("n1", "n1").restore(file)
    await site.start("n1", "n1", data_dir=site.folder / "n1/replaced-1")
    assert await site.served() == "new"


@pytest.mark.slow
async def test_the_others_go_on_beside_a_mistaken_restore_which_can_rejoin(site):
    file = await site.with_backup()
    await site.line("n1").restore(file)
    await site.start(THREE)
    assert await site.writers(10) == {site.running["n2"].cluster_id}
    await site.stop("n1")
    await site.line("n1").rejoin()
    await site.start("n1")
    await asyncio.sleep(120)  # the alarm about a second cluster expires
    assert await site.served() == "new"


@pytest.mark.slow
async def test_the_wait_outlasts_a_restart_and_ends_with_a_shorter_list(site):
    file = await site.with_backup()
    await site.lose("n2 n3")
    await site.line("n1").restore(file)
    for _ in range(2):
        await site.start("n1 n2")
        await asyncio.sleep(10)
        assert await site.writers() == set()
        await site.stop()
    raft = await site.start("n1 n2", "n1 n2")
    assert await Notes(raft, timeout=30).get("a") == "old"


@pytest.mark.slow
async def test_a_restored_machine_serves_only_when_three_clocks_have_a_vote(site):
    file = await site.with_backup()
    await site.lose(THREE)
    await site.line("n1").restore(file)
    await site.start(THREE)
    while not await site.writers(0.1):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    assert sum(member.voter for member in (await site.running["n1"].status()).members) == 3


@pytest.mark.slow
async def test_a_restore_that_is_left_in_the_start_command_discards_nothing(site):
    file = await site.with_backup("n1")
    line = site.line("n1", "n1")
    await line.restore(file)
    await Notes(await site.start("n1", "n1"), timeout=10).put("a", "later")
    await site.stop()
    await refused(site, line.restore(file), IdentityError, "from this backup already")
    assert "replaced-2" in await line.restore(file.rename(site.folder / "again.snapshot"))


@pytest.mark.slow
async def test_a_file_that_cannot_be_served_changes_nothing(site):
    file = await site.with_backup("n1")
    await refused(site, site.line("n1", "n1", Picky).restore(file), LevelMismatch, "too old")
    await refused(site, site.line("n1", "n1", "kv").restore(file), IdentityError, "notes/1")
    await refused(site, site.line("n1", "n1").restore(site.folder / "missing"), StorageError, "missing")
    of_east = shutil.copy(file, BackupFolder(site.folder).new_file("a" * 32, None, "east"))
    await refused(site, site.line("n1", "n1").restore(of_east), IdentityError, "another group")
    file.write_bytes(file.read_bytes()[:-5])
    await refused(site, site.line("n1", "n1").restore(file), StorageCorrupt, "old.snapshot")


@pytest.mark.slow
async def test_restore_and_recover_are_refused_beside_a_member_and_all_acts_while_the_node_runs(site):
    file = await site.with_backup()
    await site.start("n2")
    await asyncio.sleep(3)
    error = await refused(site, site.line("n1").restore(file), IdentityError, "n2 still runs")
    assert "stop n2, and recover() there" in error.hint
    await refused(site, site.line("n1").recover("n2", "n3"), IdentityError, "n2 still runs")
    for act in site.line("n2").restore(file), site.line("n2").recover(), site.line("n2").rejoin():
        await refused(site, act, StorageLocked, "n2")


@pytest.mark.slow
async def test_the_survivor_of_a_lost_majority_keeps_its_writes(site):
    await site.with_backup()
    await site.lose("n1 n2")
    await refused(site, site.line("n2").recover("n1", "n3"), RaftError, "n2")
    assert "is empty already" in await site.line("n2").rejoin()
    await site.start("n1")
    await refused(site, site.line("n3").rejoin(), QuorumNotEnough, "may have the last copy")
    await refused(site, site.line("n3").recover(), QuorumNotEnough, "no answer from n2,")
    await site.line("n3").recover("n2")
    await site.start("n3 n2")
    assert await site.served() == "new"


@pytest.mark.slow
async def test_a_recovery_with_a_shorter_list_says_how_to_get_healthy(site):
    await site.with_backup()
    await site.lose("n1 n2")
    assert "admin.remove_nodes removes n1, n2" in await site.line("n3", "n3").recover("n1", "n2")
    raft = await site.start("n3", "n3")
    assert await Notes(raft, timeout=10).get("a") == "new"
    await raft.admin.remove_nodes(["n1", "n2"])
    assert await site.served() == "new"


@pytest.mark.slow
async def test_of_two_machines_the_one_without_a_vote_can_recover(site):
    await site.with_backup("n1")
    await site.start("n1 n2", "n1 n2")
    await asyncio.sleep(10)
    assert [member.voter for member in (await site.running["n2"].status()).members] == [True, False]
    await site.lose("n1")
    await site.stop()
    await site.line("n2", "n1 n2").recover("n1")
    raft = await site.start("n2 n1", "n1 n2")
    assert await Notes(raft, timeout=30).get("a") == "new"


@pytest.mark.slow
async def test_of_two_survivors_the_refusal_names_the_newer_log(site):
    await site.with_backup(FIVE, autopilot=True)
    raft = await site.start("n1 n2 n3 n5", FIVE, autopilot=True)
    await Notes(raft, timeout=30).put("a", "newest")
    await site.lose("n1 n2 n3")
    await asyncio.sleep(3)
    error = await refused(site, site.line("n4", FIVE).recover("n1", "n2", "n3"), IdentityError, "n5 still runs")
    assert error.hint.startswith("the log of n5 is newer")
    await site.stop()
    await site.start("n4", FIVE, autopilot=True)
    await asyncio.sleep(3)
    error = await refused(site, site.line("n5", FIVE).recover("n1", "n2", "n3"), IdentityError, "n4 still runs")
    assert error.hint.startswith("no log is newer than that of n5")


@pytest.mark.slow
async def test_a_lone_machine_does_not_rejoin(site):
    await site.with_backup("n1")
    await refused(site, site.line("n1", "n1").rejoin(), QuorumNotEnough, "may have the last copy")


@pytest.mark.slow
async def test_a_damaged_machine_names_the_acts_and_rejoins(site):
    await site.with_backup()
    (site.folder / "n1/log/manifest").write_bytes(b"damaged")
    with pytest.raises(StorageError) as raised:
        await site.start("n1")
    assert raised.value.hint.startswith("if the others can serve, start them and rejoin() this machine")
    assert "()" not in for_shell(raised.value.hint)
    await site.start("n2 n3")
    await site.writers(10)
    await site.line("n1").rejoin()
    await site.start("n1")
    assert await site.served() == "new"


@pytest.mark.slow
async def test_a_machine_whose_log_is_deleted_names_the_acts_and_is_restored(site):
    file = await site.with_backup("n1")
    shutil.rmtree(site.folder / "n1/log")
    with pytest.raises(StorageError) as raised:
        await site.start("n1", "n1")
    assert "restore() a backup; or put the whole folder back" in raised.value.hint
    await site.line("n1", "n1").restore(file)
    await site.start("n1", "n1")
    assert await site.served() == "old"


@pytest.mark.slow
async def test_the_earlier_release_names_the_backup_and_goes_back_with_it(site):
    await site.with_backup("n1")
    await site.start("n1", "n1", Shouting)
    assert await site.served(Shouting) == "N"
    await site.stop()
    with pytest.raises(LevelMismatch) as raised:
        await site.start("n1", "n1")
    (file,) = (site.folder / "n1/backups").iterdir()
    assert f"restore() {file} on one machine" in raised.value.hint
    assert f"raftkit snapshot restore {file}" in for_shell(raised.value.hint)
    await site.line("n1", "n1").restore(file)
    await site.start("n1", "n1")
    assert await site.served() == "new"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "match"),
    [
        (lambda folder: {"autopilot": False}, "needs initial_cluster, autopilot"),
        (lambda folder: {"storage": SegmentLogStorage("log")}, "more than once"),
        (lambda folder: {"storage": f"segments://{folder}/elsewhere"}, "outside its data folder"),
    ],
    ids=["no autopilot", "an object", "a log elsewhere"],
)
async def test_a_start_line_that_cannot_act_is_refused(site, more, match):
    file = await site.with_backup("n1")
    line = site.line("n1", "n1", **more(site.folder))
    await refused(site, line.restore(file), ConfigError, match)
    await refused(site, line.rejoin(), ConfigError, match)


async def test_root_is_refused_in_the_folder_of_another_user(site, monkeypatch):
    (site.folder / "n1").mkdir()
    if os.geteuid() == 0:
        os.chown(site.folder / "n1", 1000, 1000)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    await refused(site, site.line("n1").rejoin(), ConfigError, "is not root's")


@pytest.mark.slow
@pytest.mark.parametrize("act", ["restore", "recover", "rejoin"])
async def test_a_crash_at_each_step_leaves_the_former_data_or_the_new_or_does_not_serve(site, act, monkeypatch):
    listed = THREE if act == "rejoin" else "n1"
    file = await site.with_backup(listed)
    if act == "rejoin":
        await site.start("n2 n3")
        await site.writers(10)
    data = site.folder / "n1"
    line = site.line("n1", listed)
    run = (lambda: line.restore(file)) if act == "restore" else getattr(line, act)
    crashes = []

    def keep_copy(descriptor):
        if not crashes or files_of(data) != crashes[-1][1]:
            crashes.append((shutil.copytree(data, site.folder / f"crash-{len(crashes)}"), files_of(data)))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", keep_copy)
        patch.setattr(os, "fdatasync", keep_copy)
        await run()
    assert len(crashes) > 3
    wanted = "old" if act == "restore" else "new"
    for copy, _ in crashes:
        shutil.rmtree(data)
        copy.rename(data)
        try:
            found = await Notes(await site.start("n1", listed), timeout=8).get("a")
        except RaftError:
            found = "no service"
        assert found in ("new", wanted, "no service"), copy
        await site.stop("n1")
        if found != wanted:
            await run()
            assert await Notes(await site.start("n1", listed), timeout=30).get("a") == wanted, copy
            await site.stop("n1")


@pytest.mark.slow
async def test_a_total_loss_starts_no_empty_cluster_beside_the_backups(site):
    folder = site.folder / "backups"
    await site.with_backup(backups=folder)
    await site.lose(THREE)
    await site.start("n1 n2")
    await site.start("n3", backups=folder)  # its folder is the only one that is left
    await asyncio.sleep(20)
    assert await site.writers() == set()
    assert all("n3 is empty, but has backups" in raft.joining for raft in site.running.values())
    await site.stop("n3")
    await site.line("n3").restore(site.folder / "old.snapshot")
    await site.start("n3", backups=folder)
    assert await site.served() == "old"


@pytest.mark.slow
@pytest.mark.parametrize("is_readable", [True, False])
async def test_a_folder_with_backups_or_one_that_cannot_be_read_stops_a_bootstrap_without_autopilot_too(
    site, monkeypatch, is_readable
):
    def refuse(self, pattern):
        raise StorageError("cannot read it") from PermissionError()

    folder = site.folder / "backups"
    await site.with_backup(backups=folder)
    await site.lose(THREE)
    if not is_readable:
        monkeypatch.setattr(BackupFolder, "_matching", refuse)
    await site.start("n1 n2", autopilot=False)
    await site.start("n3", autopilot=False, backups=folder)
    assert await site.writers(10) == set()
    await site.stop("n3")
    await site.start("n3", autopilot=False)
    assert len(await site.writers(10)) == 1


@pytest.mark.slow
async def test_an_act_that_a_supervisor_overtakes_leaves_the_record_of_the_wait(site, monkeypatch):
    async def ask_and_start(*arguments, **options):
        answer = await ask(*arguments, **options)
        await site.start("n1")
        return answer

    await site.line("n1").restore(await site.with_backup())
    await site.start("n2 n3")
    former = await site.writers(10)
    ask = acts._ask
    monkeypatch.setattr(acts, "_ask", ask_and_start)
    with pytest.raises(StorageLocked):
        await site.line("n1").rejoin()
    await site.stop("n1")
    await site.start("n1")
    assert await site.writers(10) == former


@pytest.mark.slow
async def test_a_machine_that_has_joined_and_left_does_not_count(site):
    more = {"autopilot": AutopilotPolicy(voters=5, stable_after_ms=1000)}
    others = FIVE.split()[1:]
    await site.line("n1", FIVE).restore(await site.with_backup(FIVE, **more))
    for name in others:
        for leading in "n1", " ".join(each for each in others if each != name):
            await site.stop(kill=True)
            await site.start(leading, FIVE, **more)
            await asyncio.sleep(4)
            await site.line(name, FIVE).rejoin()
            await site.start(name, FIVE, **more)
            await asyncio.sleep(2.5 if leading == "n1" else 6)
    await site.start("n1", FIVE, **more)
    await asyncio.sleep(25)
    assert await site.writers() == {site.running["n2"].cluster_id}


async def test_the_setting_is_a_folder_or_false():
    for wrong in True, "", 5:
        with pytest.raises(ConfigError, match="backups must be a folder or False"):
            await open_raft("n1", network="memory:site", storage="memory:", backups=wrong)
