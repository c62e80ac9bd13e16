"""The files of a node shrink when the node asks its adapters to free space, and their data stays intact."""

import sqlite3
from types import SimpleNamespace

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.log_case import opened as opened_log
from raftkit_core.testing.conformance.log_case import vote
from raftkit_core.types.kv import Delete, Get, Put
from raftkit_sqlite import SqliteLogStorage


@pytest.mark.slow
async def test_deleted_keys_and_the_write_ahead_log_give_their_space_back(tmp_path):
    def opened():
        options = {"storage": "sqlite:raft.db", "state_machine": "sqlite-kv:kv.db", "network": "memory:space"}
        return open_raft("n1", data_dir=tmp_path, initial_cluster={"n1": Node("memory:space/n1")}, **options)

    def size_bytes():
        return sum(file.stat().st_size for file in tmp_path.glob("kv.db*"))

    async with opened() as raft:
        await raft.write_many([Put(f"k{number}", bytes(500_000)) for number in range(6)], timeout=60)
        assert await raft.machine.measure_state_bytes() > 3_000_000
        await raft.write_many([Delete(f"k{number}") for number in range(1, 6)], timeout=60)
        assert size_bytes() > 3_000_000
        await raft.machine.release_disk_space()
        assert 500_000 < await raft.machine.measure_state_bytes() <= size_bytes() < 700_000
        await raft.write(Put("after", b"v"), timeout=60)
    async with opened() as raft:
        assert (await raft.read(Get("k0"), timeout=60)).value == bytes(500_000)
        assert await raft.read(Get("after")) is not None


async def test_a_disk_that_was_full_only_during_housekeeping_fails_no_later_write(tmp_path):
    def execute(statement):
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorname = "SQLITE_FULL"
        raise error

    async with opened_log(lambda: SqliteLogStorage(tmp_path / "raft.db")) as storage:
        assert not storage._opened()[0].tidy(SimpleNamespace(execute=execute, in_transaction=False))
        await storage.write(LogBatch(vote(2)))
        assert (await storage.read_state()).vote == vote(2)
