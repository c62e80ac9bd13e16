"""The only node of a cluster cannot rejoin. These tests follow the advice that it gets instead."""

import re
import shutil
from pathlib import Path

import pytest
from in_folders import flip, flip_text
from live_folders import copy_folder
from on_ports import command, on_ports, printed
from waiting import eventually

from raftkit_core.errors import StorageCorrupt
from raftkit_core.node.server_access import NodeAccess

pytestmark = pytest.mark.slow


def sole_node(root, machine="sqlite-kv:kv.db"):
    return on_ports(root, 1, urls=lambda node_id: {"state_machine": machine})


async def advice(raftkit, cluster):
    hint = (await command(raftkit, "storage", "verify", "-c", cluster.file("n1"), code=10))["hint"]
    hint = hint.rpartition("If n1 is the only member")[2]
    assert "node rejoin" not in hint
    return hint


async def move_away_and_start(raftkit, cluster):
    pattern = Path(re.search("move (.*) away, and start", await advice(raftkit, cluster))[1])
    for path in pattern.parent.glob(pattern.name):
        path.unlink()
    await command(raftkit, "storage", "verify", "-c", cluster.file("n1"))
    await cluster.start("n1")
    await cluster.has_all_keys("n1")


@pytest.mark.thorough
async def test_a_deleted_database_is_saved_and_rebuilt_even_after_a_kill(raftkit, tmp_path):
    async with sole_node(tmp_path) as cluster:
        (tmp_path / "n1/kv.db").unlink()
        await eventually(lambda: NodeAccess(cluster.rafts["n1"]).vitals().damaged)
        said = await printed(raftkit, "status", at=cluster.address("n1"))
        assert "raftkit snapshot save FILE --stale --node n1" in said
        assert "node rejoin" not in said
        await command(raftkit, "snapshot", "save", tmp_path / "f", "--stale", "--node", "n1", at=cluster.address("n1"))
        await cluster.write(5)
        killed = copy_folder(tmp_path / "n1", tmp_path / "killed")
        await cluster.stop("n1")
        shutil.rmtree(tmp_path / "n1")
        killed.rename(tmp_path / "n1")
        with pytest.raises(StorageCorrupt, match="raftkit storage verify"):
            await cluster.start("n1")
        await move_away_and_start(raftkit, cluster)


@pytest.mark.thorough
async def test_a_damaged_row_is_found_and_rebuilt(raftkit, tmp_path):
    async with sole_node(tmp_path) as cluster:
        await cluster.stop("n1")
        database = tmp_path / "n1/kv.db"
        for found in re.finditer(b"<value 7>", database.read_bytes()):
            flip(database, found.start())
        await move_away_and_start(raftkit, cluster)


@pytest.mark.thorough
async def test_a_damaged_snapshot_beside_the_whole_log_is_not_needed(raftkit, tmp_path):
    async with sole_node(tmp_path, "kv") as cluster:
        await cluster.snapshot(cluster.rafts["n1"])
        await cluster.stop("n1")
        flip_text(tmp_path / "n1/snapshots", b"<value 7>")
        await move_away_and_start(raftkit, cluster)


async def test_no_rebuild_is_promised_after_a_purge(raftkit, tmp_path):
    async with sole_node(tmp_path) as cluster:
        raft = cluster.rafts["n1"]
        await cluster.snapshot(raft)
        await cluster.write(20)
        raft.trigger().purge_log(35)
        await eventually(lambda: raft.metrics().value.purged)
        await cluster.stop("n1")
        (tmp_path / "n1/kv.db").unlink()
        assert "raftkit snapshot restore FILE; later writes are lost" in await advice(raftkit, cluster)
