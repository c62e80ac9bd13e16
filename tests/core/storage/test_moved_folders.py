"""A folder is copied while its node runs, and again after the stop, without deleting anything at the target."""

import asyncio
import importlib
import os
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from adapter_matrix import FILE_URLS, GENERATED, on

from raftkit_core import open_raft
from raftkit_core.errors import StorageCorrupt
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.slow

SQLITE = {"storage": "sqlite:raft.db", "state_machine": "sqlite-kv:kv.db"}
PUTS = [Put(f"k{number}", bytes(100)) for number in range(8)]


@pytest.fixture(params=["cp", "rsync"])
def tool(request):
    if shutil.which(request.param) is None:
        pytest.skip(f"needs {request.param} on PATH")
    return request.param


def copy(tool, root):
    """A file that the node renames meanwhile fails the first pass, which does not matter."""
    return asyncio.to_thread(subprocess.run, [tool, "-a", f"{root}/old/.", root / "new"], capture_output=True)


@asynccontextmanager
async def node(folder, options):
    async with open_raft("n1", data_dir=folder, network="memory:", **options) as raft:
        if raft.metrics().value.last_log_id is None:
            await raft.initialize(["n1"])
        await raft.wait(30).current_leader("n1")
        yield raft


async def first_pass(root, tool, commands, options):
    """Return the last digest. The log is purged, so that it cannot make up for a loss in a durable state machine."""
    async with node(root / "old", options) as raft:
        await raft.write_many(commands[:4])
        await copy(tool, root)
        last = (await raft.write_many(commands[4:]))[-1].log_id
        if raft.machine.durable:
            raft.trigger().purge_log(last.index)
            await raft.wait(30).metrics(lambda now: now.purged == last, "a purge")
        return (await raft.status(digest=True)).digest


async def digest_in(folder, options):
    async with node(folder, options) as raft:
        await raft.ensure_linearizable()
        return (await raft.status(digest=True)).digest


async def check_move(root, tool, commands, options):
    digest = await first_pass(root, tool, commands, options)
    (await copy(tool, root)).check_returncode()
    assert await digest_in(root / "new", options) == digest is not None


@on(*FILE_URLS, "sqlite+sqlite-kv", "segments+sqlite-kv", GENERATED)
@pytest.mark.thorough(keep_one_in=3)
async def test_the_adapters_are_whole(tmp_path, tool, adapters):
    await check_move(tmp_path, tool, PUTS, {"storage": adapters.storage(), "state_machine": adapters.machine()})


async def test_the_sql_example_is_whole(tmp_path, tool, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, str(Path(__file__).parents[3] / "docs/examples")])
    rules = importlib.import_module("sql_rules")
    commands = [rules.Execute([rules.Statement(f"CREATE TABLE t{number} (x)")]) for number in range(8)]
    await check_move(tmp_path, tool, commands, {"state_machine": importlib.import_module("sql_machine").make})


@pytest.mark.parametrize("wal", ["raft.db-wal", "kv.db-wal"])
async def test_an_outdated_wal_is_refused_and_kept(tmp_path, tool, wal):
    """An earlier release leaves no empty file, and the sqlite3 shell deletes it."""
    digest = await first_pass(tmp_path, tool, PUTS, SQLITE)
    (tmp_path / "old" / wal).unlink()
    await copy(tool, tmp_path)
    for _ in range(2):
        with pytest.raises(StorageCorrupt, match=f"move {wal} away"):
            await digest_in(tmp_path / "new", SQLITE)
    (tmp_path / "new" / wal).unlink()
    assert await digest_in(tmp_path / "new", SQLITE) == digest


async def test_a_newer_wal_that_no_note_expects_is_replayed(tmp_path, tool):
    """An earlier release may leave one when it is killed after a downgrade."""
    await digest_in(tmp_path / "old", SQLITE)
    async with node(tmp_path / "old", SQLITE) as raft:
        await raft.write_many(PUTS)
        digest = (await raft.status(digest=True)).digest
        await copy(tool, tmp_path)
    for lock in tmp_path.glob("new/*.lock"):
        lock.write_bytes(b"")
    assert await digest_in(tmp_path / "new", SQLITE) == digest


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="needs root")
async def test_a_command_of_root_leaves_the_wal_to_the_owner_of_the_database(tmp_path):
    await digest_in(tmp_path, SQLITE)
    os.chown(tmp_path / "raft.db", 1234, 1234)
    await digest_in(tmp_path, SQLITE)
    found = (tmp_path / "raft.db-wal").stat()
    assert (found.st_uid, found.st_mode & 0o777, found.st_size) == (1234, 0o600, 0)
