"""What the commands for stopped nodes must heed with Redis alone: claims, and the files that detect lost writes."""

import asyncio
import itertools
import json
import uuid
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftkit_cli.main import cli
from raftkit_core import Node, open_raft
from raftkit_core.errors import StorageError, StorageLocked, StoreLostWrites
from raftkit_core.offline.verify import verify_store
from raftkit_core.storage.interface import LogBatch
from raftkit_core.storage.memory import MemorySnapshotStorage
from raftkit_core.testing.conformance.log_case import entries, identity, vote
from raftkit_core.types.kv import Get, Put
from raftkit_redis.session import FencedSession

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("cut", [0, 1, 2])
@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.thorough(keep_one_in=3)
def test_an_interrupted_move_ends_and_both_servers_stay_guarded(start_redis, tmp_path, monkeypatch, cut, is_saved):
    """A move saves three identities. It is cut before one of them, or before the high-water mark records it."""
    servers = start_redis(), start_redis()
    old, new = (f"redis://127.0.0.1:{server.port}/0" for server in servers)
    move = ["storage", "migrate", "--id", "n1", "--data-dir", str(tmp_path), "--from", old, "--to", new, "--yes"]
    asyncio.run(write(old, tmp_path, "memory:move", "a"))
    commit = FencedSession.commit
    numbers = itertools.count()

    async def interrupted(session, *arguments, subject):
        if subject != "identity" or next(numbers) != cut:
            return await commit(session, *arguments, subject=subject)
        if is_saved:
            await commit(session, *arguments, subject=subject)
        raise StorageError("cut")

    monkeypatch.setattr(FencedSession, "commit", interrupted)
    assert CliRunner().invoke(cli, move).exit_code == 10
    if (cut, is_saved) != (2, True):
        raftkit(*move)
    copy = {key: servers[1].command("DUMP", key) for key in servers[1].command("KEYS", "*")}
    asyncio.run(write(new, tmp_path, "memory:move", "a", "b"))
    for key, dump in copy.items():
        servers[1].command("RESTORE", key, 0, dump, "REPLACE")
    with pytest.raises(StoreLostWrites, match="is at change"):
        asyncio.run(write(new, tmp_path, "memory:move", "c"))
    servers[1].command("FLUSHALL")
    assert CliRunner().invoke(cli, move).exit_code == 10, "the retired copy is outdated"
    servers[0].command("FLUSHALL")
    for url in (old, new):
        with pytest.raises(StoreLostWrites):
            asyncio.run(write(url, tmp_path, "memory:move", "c"))


async def test_commands_that_inspect_leave_the_claims_of_another_host(store, redis_server, tmp_path):
    storage = store.url("takeover=true")
    machine = storage.replace("redis:", "redis-kv:")
    await write(storage, tmp_path, "memory:inspected", "a", machine=machine)
    keys = f"{{{store.prefix}}}:meta", f"{{{store.prefix}}}:kv:meta"
    for key in keys:
        redis_server.command("HSET", key, "owner", "elsewhere")
    before = [redis_server.command("HGETALL", key) for key in keys]
    flags = "--id", "n1", "--data-dir", str(tmp_path), "--storage", storage, "--state-machine", machine
    for words in (["info"], ["verify"], ["backup", str(tmp_path / "file")]):
        await asyncio.to_thread(raftkit, "storage", *words, *flags)
    assert [redis_server.command("HGETALL", key) for key in keys] == before


async def test_a_store_that_changes_during_a_check_is_locked_and_not_damaged(store):
    async with store.opened() as running:
        await running.save_identity(identity())
        await running.write(LogBatch(vote=vote(1), entries=entries(1, 0, 3)))
        store.data_dir = None
        inspected = store.make("takeover=true")
        read = inspected.read

        async def overtaken(*arguments):
            await running.write(LogBatch(vote=vote(2)))
            return await read(*arguments)

        inspected.read = overtaken
        with pytest.raises(StorageLocked, match="its node still runs"):
            await verify_store(inspected, MemorySnapshotStorage(), store.context())
        await running.write(LogBatch(vote=vote(3)))


def test_the_plan_of_a_recovery_creates_no_state_and_leaves_the_witness(redis_server: Any, tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    storage = f"redis://127.0.0.1:{redis_server.port}/0?prefix={uuid.uuid4().hex}"
    store = ("--storage", storage, "--state-machine", storage.replace("redis:", "redis-kv:") + "-kv")
    asyncio.run(write(storage, folder, f"memory:{uuid.uuid4().hex}", "a"))
    before = (folder / "redis-default.witness").read_bytes()
    assert raftkit("recover", str(folder), *store)["survivor"] == "n1"
    assert (folder / "redis-default.witness").read_bytes() == before
    found = raftkit("storage", "erase", "--id", "n1", "--data-dir", str(folder), *store, "--dry-run")
    assert list(found["locations"]) == ["log"]
