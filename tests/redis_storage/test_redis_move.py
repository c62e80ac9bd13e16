"""A node moves from SQLite to Redis and back, by the command line, and runs on what it finds there."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Node, open_raft
from raftkit_core.types.kv import Get, Put


def raftkit(*words: str) -> dict[str, Any]:
    done = CliRunner().invoke(cli, [*words, "--json"])
    assert done.exit_code == 0, (done.stdout, done.stderr, done.exception)
    data: dict[str, Any] = json.loads(done.stdout)["data"]
    return data


async def write(storage: str, folder: Path, hub: str, *keys: str, machine: str = "kv") -> str:
    """Run the node, check that it has the earlier ``keys``, and write the last one. Returns its store id."""
    async with open_raft("n1", storage=storage, network=hub, data_dir=folder, state_machine=machine) as raft:
        if raft.is_pristine:
            await raft.initialize({"n1": Node(f"{hub}/n1")})
        await raft.wait(20).current_leader("n1")
        for key in keys[:-1]:
            assert (await raft.read(Get(key))).value == key.encode()
        await raft.write(Put(keys[-1], keys[-1].encode()))
        return raft.store_id


@pytest.mark.parametrize("snapshot", [False, True], ids=["log", "log and snapshot"])
def test_a_node_moves_to_redis_and_back(redis_server: Any, tmp_path: Path, snapshot: bool) -> None:
    import asyncio

    prefix = f"t-{uuid.uuid4().hex[:12]}"
    url = f"redis://127.0.0.1:{redis_server.port}/0?prefix={prefix}"
    hub = f"memory:{prefix}"
    folder = tmp_path / "n1"
    place = ["--id", "n1", "--data-dir", str(folder)]
    store_id = asyncio.run(write("sqlite:raft.db", folder, hub, "a"))
    before = raftkit("storage", "verify", *place)
    moved = ["storage", "migrate", *place, "--yes"]
    if snapshot:  # the target is another folder, so the snapshot must be copied too
        folder = tmp_path / "there"
        moved += ["--to-data-dir", str(folder)]
        place = ["--id", "n1", "--data-dir", str(folder)]
    raftkit(*moved, "--from", "sqlite:raft.db", "--to", url)
    after = raftkit("storage", "verify", *place, "--storage", url)
    assert (after["log_sha256"], after["log"], after["findings"]) == (before["log_sha256"], before["log"], [])
    assert asyncio.run(write(url, folder, hub, "a", "b")) == store_id
    raftkit("storage", "migrate", *place, "--yes", "--from", url, "--to", "sqlite:back.db")
    assert asyncio.run(write("sqlite:back.db", folder, hub, "a", "b", "c")) == store_id


@pytest.mark.parametrize("machine", ["kv", "redis-kv"])
def test_a_node_on_redis_is_recovered(redis_server: Any, tmp_path: Path, machine: str) -> None:
    import asyncio

    folder, hub = tmp_path / "n1", f"memory:{uuid.uuid4().hex}"
    storage = f"redis://127.0.0.1:{redis_server.port}/0?prefix={uuid.uuid4().hex}"
    machine = storage.replace("redis:", "redis-kv:") + "-kv" if machine == "redis-kv" else machine
    asyncio.run(write(storage, folder, hub, "a", machine=machine))
    assert raftkit("recover", str(folder), "--storage", storage, "--state-machine", machine, "--yes")["applied"]
    asyncio.run(write(storage, folder, hub, "a", "b", machine=machine))
    asyncio.run(write(storage, folder, hub, "a", "b", "c", machine=machine))


def test_the_plan_of_a_recovery_creates_no_state_and_leaves_the_witness(redis_server: Any, tmp_path: Path) -> None:
    import asyncio

    folder = tmp_path / "n1"
    storage = f"redis://127.0.0.1:{redis_server.port}/0?prefix={uuid.uuid4().hex}"
    store = ("--storage", storage, "--state-machine", storage.replace("redis:", "redis-kv:") + "-kv")
    asyncio.run(write(storage, folder, f"memory:{uuid.uuid4().hex}", "a"))
    before = (folder / "redis-default.witness").read_bytes()
    assert raftkit("recover", str(folder), *store)["survivor"] == "n1"
    assert (folder / "redis-default.witness").read_bytes() == before
    found = raftkit("storage", "erase", "--id", "n1", "--data-dir", str(folder), *store, "--dry-run")
    assert list(found["locations"]) == ["log"]
