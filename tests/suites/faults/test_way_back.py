"""Backups and the acts of the start line, on disks that are full or lose power, and behind a partition."""

# ruff: noqa: F811 (imported fixtures)

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest
from real_cluster import RealCluster
from waiting import eventually, until

from core.node.way_back.conftest import site  # noqa: F401
from core.node.way_back.sites import Notes, Shouting, files_of
from raftkit_core import read_backup
from raftkit_core.errors import NoSpace, Overloaded, RaftError
from suites.faults.fuse_disk import SyncedNames
from suites.faults.test_nodes_on_bad_disks import fill, small_disk  # noqa: F401

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]

OFTEN = {"backup_interval_ms": 10_000}
SYNCS = {name: getattr(os, name) for name in ("fsync", "fdatasync") if hasattr(os, name)}
"""The real ones, which the fixture ``site`` skips."""


def saved(folder):
    return sorted(folder.glob("raftkit-*"))


async def warnings_of(raft):
    return (await raft.admin.health()).warnings


# --- a full disk ------------------------------------------------------------------------------------------------------


def leave_free(disk, size_bytes):
    filler = fill(disk)
    os.truncate(filler, filler.stat().st_size - size_bytes)
    return filler


@pytest.mark.virtual_time
async def test_regular_backups_to_a_full_disk_warn_and_the_node_writes(small_disk, site):
    raft = await site.start("n1", "n1", backups=small_disk / "backups", settings=OFTEN)
    await Notes(raft, timeout=10).put("a", "old")
    before = await eventually(lambda: saved(small_disk / "backups"))
    filler = fill(small_disk)
    (warning,) = await eventually(lambda: warnings_of(raft))
    assert warning.startswith("n1 cannot save backups")
    assert "free space there" in warning
    await Notes(raft).put("a", "new")
    assert sorted((small_disk / "backups").iterdir()) == before

    filler.unlink()
    await asyncio.sleep(12)
    assert await warnings_of(raft) == []
    assert (await read_backup(saved(small_disk / "backups")[-1], Notes)).notes == {"a": "new"}


@pytest.mark.virtual_time
async def test_regular_backups_stop_before_they_fill_the_disk_of_the_node(small_disk, site):
    site.folder = small_disk
    raft = await site.start("n1", "n1", backups=small_disk / "backups", settings=OFTEN)
    await Notes(raft, timeout=10).put("a", os.urandom(200_000).hex())
    (warning,) = await eventually(lambda: warnings_of(raft), 300)
    assert warning.startswith("n1 cannot save backups")
    assert len(saved(small_disk / "backups")) > 2
    await asyncio.sleep(30)
    await Notes(raft).put("b", "still written")


@pytest.mark.virtual_time
async def test_a_migration_waits_for_room_and_then_runs(small_disk, site):
    await site.with_backup("n1")
    filler = fill(small_disk)
    raft = await site.start("n1", "n1", Shouting, backups=small_disk / "backups")
    await asyncio.sleep(10)
    with pytest.raises(Overloaded, match="no backup could be saved first"):
        await Shouting(raft, timeout=2).get("a")
    filler.unlink()
    assert await site.served(Shouting) == "N"
    (file,) = small_disk.glob("backups/*-before_upgrade.snapshot")
    assert (await read_backup(file, Notes)).notes == {"a": "new"}


@pytest.mark.virtual_time
@pytest.mark.parametrize("free_bytes", [0, 500_000])
async def test_a_restore_without_room_changes_nothing(free_bytes, small_disk, site):
    site.folder = small_disk
    file = await site.with_backup("n1")
    filler = leave_free(small_disk, free_bytes)
    before = files_of(small_disk / "n1")
    with pytest.raises(NoSpace, match=r"needs .* of disk"):
        await site.line("n1", "n1").restore(file)
    assert files_of(small_disk / "n1") == before
    filler.unlink()
    await site.line("n1", "n1").restore(file)
    await site.start("n1", "n1")
    assert await site.served() == "old"


# --- a power cut ------------------------------------------------------------------------------------------------------


@contextmanager
def power_cut(disk, step, calls):
    """Start ``disk``, and cut its power before the ``step``-th of these ``calls`` on it, or else at the end of the
    block. Yields a list that gets the call which was cut off."""
    steps, cut = count(), []

    def watched(name, call):
        def run(target, *arguments):
            path = Path(f"/proc/self/fd/{target}").readlink() if isinstance(target, int) else Path(target)
            if path.is_relative_to(disk.mount) and next(steps) == step:
                cut.append(f"{name} {path}")
                disk.stop()
            return call(target, *arguments)

        return run

    disk.start()
    with pytest.MonkeyPatch.context() as patch:
        for name, call in calls.items():
            patch.setattr(os, name, watched(name, call))
        yield cut
    disk.stop()
    shutil.rmtree(disk.mount)  # what the program has written there since the cut


def copy_over(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)


@pytest.mark.virtual_time
async def test_a_power_cut_during_a_backup_leaves_no_torn_file_with_its_name(disk, site):
    async def check(cut):
        for file in saved(disk.below / "backups"):
            assert (await read_backup(file, Notes)).notes == {"a": "new"}, cut

    await site.with_backup("n1")
    disk.stop()
    for step in count():
        shutil.rmtree(disk.below)
        with power_cut(disk, step, SYNCS | {"rename": os.rename, "replace": os.replace}) as cut:
            raft = await site.start("n1", "n1", backups=disk.mount / "backups")
            while not cut and (await raft.status()).backed_up_at_ms is None:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await site.stop(kill=True)
        await check(cut)
        SyncedNames(disk.below).restore()  # the cut may also take back the names whose folder was not synced
        await check(cut)
        if not cut:
            break
    assert step >= 2
    assert len(saved(disk.below / "backups")) == 1, "a backup that the status shows outlasts a power cut"


@pytest.mark.virtual_time
async def test_a_power_cut_during_a_restore_leaves_the_former_data_or_the_new_or_no_service(disk, site):
    file = await site.with_backup("n1")
    data = site.folder / "after-the-cut"  # a copy, because the faulty disk is slow
    outcomes = {}

    async def served(folder=data):
        try:
            return await Notes(await site.start("n1", "n1", data_dir=folder), timeout=8).get("a")
        except RaftError:
            return "no service"
        finally:
            await site.stop()

    async def check(cut):
        copy_over(disk.below / "n1", data)
        sizes = frozenset((path, len(content)) for path, content in files_of(data).items())
        if cut and sizes in outcomes:
            return
        outcomes[sizes] = await served()
        if outcomes[sizes] != "old":
            assert cut, "a finished restore outlasts a power cut"
            await site.line("n1", "n1", data_dir=data).restore(file)
            assert await served() == "old", cut
        assert await served(data / "replaced-1") == "new", cut

    disk.stop()
    for step in count():
        copy_over(site.folder / "n1", disk.below / "n1")
        with power_cut(disk, step, SYNCS) as cut, suppress(RaftError, OSError):
            await site.line("n1", "n1", data_dir=disk.mount / "n1").restore(file)
        await check(cut)
        SyncedNames(disk.below).restore()
        await check(cut)
        if not cut:
            break
    assert set(outcomes.values()) == {"new", "no service", "old"}


# --- a partition ------------------------------------------------------------------------------------------------------

SETTINGS = "[bootstrap]\nautopilot = true\n"
ACT = """
import asyncio, json, sys
from raftkit_core import Node, open_raft
from raftkit_core.errors import RaftError

urls = json.loads(sys.argv[1])
listed = {name: Node(url) for name, url in urls.items()}
node = open_raft("n1", network=urls["n1"] + "?insecure=true", initial_cluster=listed, autopilot=True, data_dir="n1")
try:
    print(asyncio.run(getattr(node, sys.argv[2])(*sys.argv[3:])))
except RaftError as error:
    print(error.message)
"""


def test_no_act_behind_a_partition_makes_a_second_cluster(network, tmp_path):
    def run(name, *words):
        command = [*network.inside(name), sys.executable, *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False).stdout

    def act(*words):
        return run("n1", "-c", ACT, json.dumps(urls), *words)

    def at(name, *words):
        """From the node's own namespace, so that the command reaches only its side of the partition."""
        cluster.check_alive()
        return json.loads(run(name, "-m", "raftkit_cli", "--json", "-e", urls[name], *words))

    urls = {name: f"http://{network.address(name)}:7401" for name in network.names}
    with RealCluster(tmp_path, listen=urls, prefix=network.inside, settings=SETTINGS) as cluster:
        cluster.start()
        until(lambda: at("n1", "kv", "put", "a", "old")["ok"], "a write")
        assert at("n1", "snapshot", "save", "old.snapshot")["ok"]
        network.isolate("n1")
        asyncio.run(cluster.stop("n1"))

        before = files_of(tmp_path / "n1")
        assert "nothing was changed: no answer from n2, n3" in act("recover")
        assert "nothing was changed: n1 may have the last copy" in act("rejoin")
        assert files_of(tmp_path / "n1") == before

        assert "n1 has the data of old.snapshot" in act("restore", "old.snapshot")
        cluster.start("n1")

        def is_refused():
            answer = at("n1", "kv", "put", "a", "second", "--timeout", "1s")
            assert not answer["ok"]
            return "serves once n2, n3 have joined" in answer["error"]["message"]

        until(lambda: at("n2", "kv", "put", "a", "new")["ok"], "a write of the majority")
        until(is_refused, "the refusal of the restored node")

        network.heal()
        until(is_refused, "its refusal beside the former cluster")
        asyncio.run(cluster.stop("n1"))
        assert "n1 is empty" in act("rejoin")
        cluster.start("n1")
        until(
            lambda: "new" in json.dumps(at("n1", "kv", "get", "a", "--consistency", "stale").get("data")),
            "the majority's data",
        )
