"""A node watches its files, and not the path to them."""

import asyncio
import shutil

import pytest
from in_folders import POLICY, damage_events, in_folders
from waiting import eventually

from raftkit_core.node.server_access import NodeAccess
from raftkit_core.storage import places
from raftkit_core.types.soundness import flaws

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("storage", "machine"), [("segments:log", "kv"), ("sqlite:raft.db", "sqlite-kv:kv.db")])
async def test_a_removed_link_is_only_a_warning(tmp_path, storage, machine):
    (tmp_path / "shared").mkdir()
    (tmp_path / "release").symlink_to(tmp_path / "shared")
    async with in_folders(tmp_path / "release", 1, storage=storage, state_machine=machine) as cluster:
        raft = cluster.rafts["n1"]
        (tmp_path / "release").unlink()
        (warning,) = await eventually(lambda: damage_events(raft))
        assert "no longer leads to" in warning
        await cluster.write(400)
        await cluster.snapshot(raft)
        assert not flaws(NodeAccess(raft).vitals())
        await cluster.stop("n1")
        assert not (tmp_path / "release").exists()
        cluster.root = tmp_path / "shared"
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db"])
async def test_only_the_same_files_count_as_back(tmp_path, storage):
    async with in_folders(tmp_path, 1, storage=storage) as cluster:
        raft = cluster.rafts["n1"]
        await cluster.write(5)
        moved = (tmp_path / "n1").rename(tmp_path / "moved")
        await eventually(lambda: NodeAccess(raft).vitals().has_lost_log)
        shutil.copytree(moved, tmp_path / "n1")
        await asyncio.sleep(0.3)
        assert not NodeAccess(raft).vitals().has_log_again
        shutil.rmtree(tmp_path / "n1")
        moved.rename(tmp_path / "n1")
        await eventually(lambda: "needs a restart" in flaws(NodeAccess(raft).vitals())[0].text)
        await cluster.stop("n1")
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


async def test_no_store_begins_in_a_bare_mount_point(tmp_path, monkeypatch):
    point = tmp_path / "n2"
    mounts = {point}
    monkeypatch.setattr(places, "_mounts_above", lambda path: mounts & {path, *path.parents})
    async with in_folders(tmp_path, policy=POLICY, rejoin_after_damage=True) as cluster:
        mounts.clear()
        point.rename(tmp_path / "volume")
        point.mkdir()
        await eventually(lambda: any("is detached" in each for each in damage_events(cluster.rafts["n2"])))
        assert not list(point.iterdir())
