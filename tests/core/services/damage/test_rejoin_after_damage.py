"""A node that cannot start sets its data aside only if that is certainly safe."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest
from in_folders import POLICY, damage_events, flip, flip_text, in_folders
from live_folders import contents
from waiting import eventually

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import ConfigError, NeedsRejoin, StorageError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.storage import data_folder
from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_sqlite import SqliteLogStorage

pytestmark = pytest.mark.slow


def piloted(tmp_path, **options):
    return in_folders(tmp_path, **{"policy": POLICY, "rejoin_after_damage": True} | options)


async def stop_and_damage(cluster, node_id):
    await cluster.stop(node_id)
    flip_text(cluster.folder(node_id), b"<value 3>")


async def has_rejoined(cluster, node_id):
    await eventually(lambda: not (cluster.folder(node_id) / "rejoining").exists())
    await cluster.has_all_keys(node_id)
    raft = cluster.rafts[node_id]
    assert raft.metrics().value.membership.membership.is_voter(node_id)
    assert raft.counters().repairs == 1


async def refusal(cluster, node_id, **options):
    """Start the node, which must fail and leave its data in place. Returns the hint."""
    with pytest.raises(StorageError) as raised:
        await cluster.start(node_id, **options)
    assert not list(cluster.folder(node_id).glob("damaged-*"))
    assert not (cluster.folder(node_id) / "rejoining").exists()
    return raised.value.hint


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db"])
@pytest.mark.thorough
async def test_a_damaged_node_moves_its_own_data_whole_and_regains_its_vote(tmp_path, storage):
    async with piloted(tmp_path, storage=storage) as cluster:
        await cluster.write(50)
        folder = cluster.folder("n2")
        (folder / "raftkit.toml").write_text("not the node's data")
        for number in (1, 2):
            await cluster.snapshot(cluster.rafts["n2"])
            await cluster.stop("n2")
            flip(folder / "snapshots/current.snapshot")
            before = contents(folder / "snapshots")
            raft = await cluster.start("n2")
            assert f"has moved its data to the folder damaged-{number}" in damage_events(raft)[0]
            await has_rejoined(cluster, "n2")
            assert contents(folder / f"damaged-{number}/snapshots") == before
            assert (folder / f"damaged-{number}" / storage.partition(":")[2]).exists()
        assert (folder / "raftkit.toml").exists()


@pytest.mark.parametrize("storage", ["segments:log", "sqlite:raft.db", None])
@pytest.mark.thorough
async def test_damage_in_the_log_lets_a_node_rejoin(tmp_path, storage):
    async with piloted(tmp_path, storage=storage) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        await cluster.start("n2")
        await has_rejoined(cluster, "n2")


@pytest.mark.parametrize("was_deleted", [True, False])
@pytest.mark.thorough(unless="False")
async def test_a_missing_snapshot_is_damage_only_if_the_node_had_one_there(tmp_path, was_deleted):
    async with piloted(tmp_path, state_machine="kv" if was_deleted else "sqlite-kv") as cluster:
        await cluster.write(50)
        raft = cluster.rafts["n2"]
        if was_deleted:
            await cluster.snapshot(raft)
            await eventually(lambda: raft._identity.current.has_snapshot_in)
        raft.trigger().purge_log(40)
        await eventually(lambda: raft.metrics().value.purged)
        await cluster.stop("n2")
        if was_deleted:
            (cluster.folder("n2") / "snapshots/current.snapshot").unlink()
            await cluster.start("n2")
            await has_rejoined(cluster, "n2")
        else:
            assert "by itself" not in await refusal(cluster, "n2", options={"state_machine": "kv"})


@pytest.mark.thorough
async def test_of_two_damaged_nodes_neither_sets_its_data_aside(tmp_path):
    async with piloted(tmp_path) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        await stop_and_damage(cluster, "n3")
        for hint in await asyncio.gather(refusal(cluster, "n2"), refusal(cluster, "n3")):
            assert "does not rejoin by itself, because no leader answers" in hint


@pytest.mark.thorough
async def test_a_peer_with_unrepaired_damage_does_not_count_for_the_quorum(tmp_path):
    async with piloted(tmp_path) as cluster:
        await cluster.write(50)
        damaged = (await cluster.follower()).id
        await stop_and_damage(cluster, damaged)
        leader = await cluster.leader()
        leader._services.status._repair.found("state machine", StorageError("its file is gone"))
        assert f"the healthy voters without {damaged} are not a quorum" in await refusal(cluster, damaged)


async def test_every_other_condition_keeps_the_data_in_place(tmp_path, monkeypatch):
    async with piloted(tmp_path) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        folder = cluster.folder("n2")
        before = contents(folder / "log")

        assert "by itself" not in await refusal(cluster, "n2", rejoin_after_damage=False)

        elsewhere = {"snapshots": f"file:{tmp_path}/elsewhere"}
        assert "is outside its data folder" in await refusal(cluster, "n2", options=elsewhere)
        assert "is not in files" in await refusal(cluster, "n2", options={"snapshots": "memory:"})

        with monkeypatch.context() as patched:
            patched.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=2**30, free=2**20))
            assert "a second copy needs" in await refusal(cluster, "n2")

        flip(folder / "log/manifest")
        assert "its identity is unreadable" in await refusal(cluster, "n2")
        flip(folder / "log/manifest")

        await (await cluster.leader()).set_autopilot(None)
        assert "autopilot is off" in await refusal(cluster, "n2")
        assert contents(folder / "log") == before


@pytest.mark.thorough
async def test_another_cluster_at_the_seeds_cannot_confirm(tmp_path):
    async with piloted(tmp_path / "former") as former:
        await former.write(50)
        await stop_and_damage(former, "n2")
    async with piloted(tmp_path / "other") as other:
        await other.stop("n2")
        await other.write(1)
        assert "has data of cluster" in await refusal(former, "n2")


async def test_a_node_does_not_set_aside_the_store_of_an_unfinished_rejoin(tmp_path):
    async with piloted(tmp_path) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        (cluster.folder("n2") / "rejoining").write_text('{"reason": "", "folder": "x", "paths": [], "is_moved": true}')
        with pytest.raises(StorageError) as raised:
            await cluster.start("n2")
        assert "an earlier rejoin is unfinished" in raised.value.hint


@pytest.mark.parametrize("moves", [0, 1, 2])
@pytest.mark.thorough
async def test_after_a_crash_during_the_move_the_new_store_bootstraps_no_cluster(tmp_path, monkeypatch, moves):
    async with piloted(tmp_path, storage=None) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        folder = cluster.folder("n2")
        before = contents(folder / "log")
        move = data_folder._move
        moved = []

        def crash(source, target):
            if len(moved) == moves:
                raise OSError("the power is gone")
            moved.append(move(source, target))

        with monkeypatch.context() as patched:
            patched.setattr(data_folder, "_move", crash)
            with pytest.raises(StorageError, match="the power is gone"):
                await cluster.start("n2")
        await cluster.stop("n1", "n3")

        raft = await cluster.start("n2")
        assert contents(folder / "damaged-1/log") == before
        with pytest.raises(NeedsRejoin, match="set aside in damaged-1"):
            await raft.initialize({"n2": Node(cluster.address("n2"))})


@pytest.mark.thorough
async def test_a_program_with_its_own_machine_is_told_to_start_again(tmp_path):
    async with piloted(tmp_path) as cluster:
        await cluster.write(50)
        await stop_and_damage(cluster, "n2")
        with pytest.raises(NeedsRejoin, match="must rejoin with an empty store"):
            await cluster.start("n2", options={"state_machine": KvStateMachine()})
        await cluster.start("n2", options={"state_machine": KvStateMachine()})
        await has_rejoined(cluster, "n2")


async def test_a_running_leader_that_is_asked_to_rejoin_transfers_and_stops(tmp_path):
    async with piloted(tmp_path, rejoin_after_damage=False) as cluster:
        await cluster.write(50)
        raft = await cluster.leader()
        adapters = [raft._adapters.storage, raft._adapters.snapshots]
        await DataFolder(cluster.folder(raft.id), raft.id).request_rejoin(adapters, "an operator has asked for it")
        await eventually(lambda: raft.fatal)
        assert isinstance(raft.fatal, NeedsRejoin)
        await cluster.stop(raft.id)
        await cluster.start(raft.id)
        await has_rejoined(cluster, raft.id)


@pytest.mark.parametrize("content", ["", "[", '{"reason": "", "folder": "../x", "paths": ["snapshots"]}'])
async def test_an_unusable_record_of_a_rejoin_moves_nothing(tmp_path, content):
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "rejoining").write_text(content)
    with pytest.raises(StorageError, match="record of a rejoin"):
        await DataFolder(tmp_path, "n1").set_aside()
    assert DataFolder(tmp_path, "n1").paths_of([FileSnapshotStorage(tmp_path / "snapshots")])[0].is_dir()


@pytest.mark.parametrize("place", [".", "db"])
def test_files_beside_a_database_are_not_the_nodes(tmp_path, place):
    own = [f"{place}/a.db{suffix}" for suffix in ("", "-wal", ".lock")] + ["receipts"]
    others = [f"{place}/{name}" for name in ("a.db.backup", "a.db-2026.bak", "b.db")]
    (tmp_path / place).mkdir(exist_ok=True)
    for name in [*own, *others, "receipts-0123abcd", "segments-0123abcd"]:
        (tmp_path / name).touch()
    found = DataFolder(tmp_path, "n1").paths_of([SqliteLogStorage(f"{place}/a.db")])
    assert found == sorted(tmp_path / name for name in own)


async def test_the_setting_needs_join(tmp_path):
    with pytest.raises(ConfigError, match="rejoin_after_damage needs join"):
        await open_raft("n1", network="memory:", data_dir=tmp_path, config=Config(rejoin_after_damage=True))
