"""One changed byte anywhere in a node's folder: it serves what it had confirmed, or refuses with a typed error."""

import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from live_folders import copy_folder

from raftkit_core import Config, Node, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.storage.data_folder import BOOTSTRAP_MARKER
from raftkit_core.types.kv import ListKeys, Put

pytestmark = pytest.mark.slow

FAST = Config(heartbeat_interval_ms=10, leader_lease_ms=30, election_timeout_min_ms=30, election_timeout_max_ms=60)
MEMBERS = {"n1": Node("memory:damage/n1")}


def node(folder: Path) -> Any:
    return open_raft(
        "n1",
        storage="sqlite:raft.db",
        network="memory:damage",
        data_dir=folder,
        config=FAST,
        initial_cluster=MEMBERS,
    )


async def crashed_folder(tmp_path: Path) -> Path:
    """Return the folder of a node that made a snapshot, was restarted, wrote more entries and then crashed."""
    live, crashed = tmp_path / "live", tmp_path / "crashed"
    async with node(live) as raft:
        await raft.wait(30).current_leader("n1")
        for number in range(20):
            await raft.write(Put(f"first {number}", b"x" * 300))
        raft.trigger().snapshot()
        await raft.wait(30).metrics(lambda m: m.snapshot is not None, "a snapshot")
    async with node(live) as raft:
        await raft.wait(30).current_leader("n1")
        for number in range(20):
            await raft.write(Put(f"second {number}", b"x" * 300))
        # An extra write that may be lost, because damage to the last transaction looks like a torn write.
        await raft.write(Put("last", b""))
        copy_folder(live, crashed)
    return crashed


async def keys_in(folder: Path) -> dict[str, bytes]:
    async with node(folder) as raft:
        await raft.wait(30).current_leader("n1")
        return {item.key: item.value for item in await raft.read(ListKeys())}


@pytest.mark.claim("fault-D19")
@pytest.mark.thorough
async def test_one_changed_byte_in_any_file_loses_nothing_silently(tmp_path: Path) -> None:
    crashed = await crashed_folder(tmp_path)
    expected = {f"{part} {number}": b"x" * 300 for part in ("first", "second") for number in range(20)}
    rng = random.Random(13)
    refused = dict.fromkeys(
        ["raft.db", "raft.db-wal", "raft.db.lock", "snapshots/current.snapshot", "receipts", BOOTSTRAP_MARKER], 0
    )
    files = {str(path.relative_to(crashed)) for path in crashed.rglob("*") if path.is_file()}
    assert files == set(refused)
    for name in refused:
        for _ in range(10):
            folder = tmp_path / "damaged"
            shutil.rmtree(folder, ignore_errors=True)
            shutil.copytree(crashed, folder)
            data = bytearray((folder / name).read_bytes())
            offset, change = rng.randrange(len(data)), rng.randrange(1, 256)
            data[offset] ^= change
            (folder / name).write_bytes(data)
            try:
                found = await keys_in(folder)
            except RaftError:
                refused[name] += 1
                continue
            found.pop("last", None)
            assert found == expected, (name, offset, change)
    assert refused["raft.db-wal"] > 5
    assert refused["snapshots/current.snapshot"] == 10
    assert refused["raft.db.lock"] == refused[BOOTSTRAP_MARKER] == 0


@pytest.mark.parametrize("content", [b"", b"\xff" * 32], ids=["empty", "no text"])
@pytest.mark.thorough(unless="no text")
async def test_a_node_with_a_damaged_marker_starts_on_its_store(tmp_path: Path, content: bytes) -> None:
    crashed = await crashed_folder(tmp_path)
    (crashed / BOOTSTRAP_MARKER).write_bytes(content)
    assert "last" in await keys_in(crashed)
