"""What SQLite's own tools do to a ``kv.db`` loses nothing, and keeps no node from starting."""

import sqlite3
from contextlib import closing

import pytest
from in_folders import in_folders
from live_folders import copy_folder

from raftkit_core.errors import RaftError, StorageCorrupt
from raftkit_core.storage.guard import translate_error

pytestmark = pytest.mark.slow


def lone_node(folder):
    return in_folders(folder, 1, state_machine="sqlite-kv:kv.db")


def shell(path):
    return closing(sqlite3.connect(path, isolation_level=None))


async def kill(cluster):
    """Leave the folder as a kill would."""
    copy_folder(cluster.folder("n1"), cluster.root / "killed/n1")
    await cluster.stop("n1")
    cluster.root /= "killed"
    return cluster.folder("n1")


@pytest.mark.parametrize("statement", ["VACUUM", "PRAGMA wal_checkpoint(TRUNCATE)", "SELECT * FROM meta"])
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.thorough(keep_one_in=2)
async def test_a_killed_node_starts_after_another_program(tmp_path, statement, when):
    async with lone_node(tmp_path) as cluster:
        await cluster.write(40)
        await cluster.rafts["n1"].machine._sync()
        with shell((tmp_path / "n1" if when == "before" else await kill(cluster)) / "kv.db") as other:
            other.execute(statement).fetchall()
        if when == "before":
            await cluster.write(1)
            assert await cluster.rafts["n1"].kv_get("k1")
            await kill(cluster)
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


@pytest.mark.parametrize("by", ["node", "another program"])
async def test_a_half_copied_database_is_refused_without_its_wal(tmp_path, by):
    async with lone_node(tmp_path) as cluster:
        raft = cluster.rafts["n1"]
        await raft.kv_increment("count")
        await raft.kv_increment("count")
        await raft.machine._sync()
        await raft.kv_increment("count")
        with shell(tmp_path / "n1/kv.db") as reader, shell(tmp_path / "n1/kv.db") as other:
            reader.executescript("BEGIN; SELECT * FROM meta")
            await raft.kv_delete("missing")
            await raft.machine._sync() if by == "node" else other.execute("PRAGMA wal_checkpoint").fetchall()
        (await kill(cluster) / "kv.db-wal").unlink()
        with pytest.raises(StorageCorrupt, match="is missing"):
            await cluster.start("n1")


async def test_a_restore_is_noticed_by_the_next_read_and_write(tmp_path):
    async with lone_node(tmp_path) as cluster:
        raft = cluster.rafts["n1"]
        with shell(tmp_path / "n1/kv.db") as live, shell(tmp_path / "saved.db") as saved:
            live.backup(saved)
            await cluster.write(5)
            assert await raft.kv_get("k1")
            saved.backup(live)
        for call in raft.kv_get("k1"), raft.kv_get("k1"), raft.kv_list(), raft.kv_put("later", b""):
            with pytest.raises(RaftError, match="older state"):
                await call
        await cluster.stop("n1")
        await cluster.start("n1")
        await cluster.has_all_keys("n1")


async def test_a_locked_file_is_named_as_such(tmp_path):
    async with lone_node(tmp_path) as cluster:
        with shell(tmp_path / "n1/kv.db") as other:
            other.execute("BEGIN IMMEDIATE")
            with pytest.raises(RaftError, match=r"kv\.db is locked"):
                await cluster.rafts["n1"].kv_put("key", b"")


def test_a_read_only_file_is_named_as_such(tmp_path):
    (path := tmp_path / "kv.db").touch()
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db, pytest.raises(sqlite3.Error) as raised:
        db.execute("CREATE TABLE t (a)")
    error = translate_error(raised.value, path, subject="state machine", verb="write")
    assert "readonly" in error.message
    assert not error.is_damage
