"""``sqlite-kv`` frees data without a long write-ahead log, and survives a restore that does not fit."""

import asyncio
import random
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest
from in_folders import flip

from raftkit_core.clock import SystemClock
from raftkit_core.errors import StorageFull
from raftkit_core.kv.format import encode_state
from raftkit_core.kv.table import rows_of
from raftkit_core.services.restore.pages import Pages
from raftkit_core.testing.conformance.machine_case import apply, batch_of, meta_at, stream
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.keys import KeyRecord
from raftkit_core.types.kv import Delete, Get, Put
from raftkit_sqlite import SqliteKvStateMachine, kv_cleanup, kv_session
from raftkit_sqlite.kv_session import KvSession, SqliteKvOptions

pytestmark = pytest.mark.slow

MIB = 2**20
SECRET = b"to be forgotten "
CONTEXT = AdapterContext("n1", clock=SystemClock())


@pytest.fixture(autouse=True)
def wal_sizes(monkeypatch):
    """The size of the write-ahead log after each transaction. ``secure_delete`` is on in every build of SQLite."""
    sizes, settings, transaction = [], KvSession._settings, KvSession._transaction

    def measured(self, *arguments, **options):
        transaction(self, *arguments, **options)
        sizes.append(self._wal.stat().st_size)

    monkeypatch.setattr(KvSession, "_settings", lambda self: {**settings(self), "secure_delete": 1})
    monkeypatch.setattr(KvSession, "_transaction", measured)
    monkeypatch.setattr(kv_session, "DROP_STEP_BYTES", MIB // 4)
    monkeypatch.setattr(kv_session, "DROP_WAL_BYTES", MIB // 2)
    monkeypatch.setattr(kv_cleanup, "RETRY_SECONDS", 0.01)
    return sizes


@asynccontextmanager
async def filled(tmp_path):
    """It has 12 MiB of data, which is more than a restore waits for."""
    machine = SqliteKvStateMachine(tmp_path / "kv.db", SqliteKvOptions(wal_autocheckpoint=200))
    await machine.open(CONTEXT)
    for number in range(96):
        await apply(machine, batch_of(1 + number, [Put(f"key{number:02}", SECRET * 8192)]))
    await machine.close()
    await machine.open(CONTEXT)
    try:
        yield machine
    finally:
        await machine.close()


def state_of(records):
    return stream(list(encode_state(records)))


def record(key, value):
    return KeyRecord(key, value, 1, 1, 1)


async def restore(machine, index=1000):
    await machine.restore(meta_at(index), state_of([record("new", b"%d" % index)]))


async def tables_of(machine):
    select = "SELECT name FROM sqlite_schema WHERE name GLOB 'data_*'"
    return await machine._opened()[1].run(lambda connection: len(connection.execute(select).fetchall()))


async def has_forgotten(machine):
    while await tables_of(machine) > 1:  # noqa: ASYNC110 (nothing announces it)
        await asyncio.sleep(0.01)
    await machine.close()
    return SECRET not in machine.path.read_bytes()


@pytest.mark.parametrize("then", ["nothing", "write", "restart", "restore", "scrub"])
@pytest.mark.thorough(unless="nothing")
async def test_the_replaced_data_is_overwritten_in_steps(tmp_path, wal_sizes, then):
    async with filled(tmp_path) as machine:
        await restore(machine)
        assert await machine.measure_state_bytes() < 100_000
        if then == "write":
            await apply(machine, batch_of(1001, [Put("later", b"")]))
        elif then == "restart":
            await machine.close()
            await machine.open(CONTEXT)
        elif then == "restore":
            await restore(machine, 2000)
        elif then == "scrub":
            assert (await machine.scrub(), await tables_of(machine)) == (True, 1)
        assert machine.query(Get("new")).value == (b"2000" if then == "restore" else b"1000")
        assert await has_forgotten(machine)
        assert max(wal_sizes) < 1.5 * MIB


async def test_a_long_reader_postpones_that(tmp_path, wal_sizes):
    async with filled(tmp_path) as machine:
        view = machine.snapshot()
        await restore(machine)
        await restore(machine, 2000)
        assert (await tables_of(machine), await machine.measure_state_bytes() < 100_000) == (3, True)
        assert b"".join([chunk async for chunk in view]).count(SECRET) == 96 * 8192
        assert await has_forgotten(machine)
        assert max(wal_sizes) < 1.5 * MIB


async def test_a_table_with_a_damaged_index_is_dropped_too(tmp_path):
    async with filled(tmp_path) as machine:
        await machine.close()
        with closing(sqlite3.connect(machine.path)) as connection:
            (page,) = connection.execute(
                "SELECT rootpage FROM sqlite_schema WHERE name GLOB '*index_data_0*'"
            ).fetchone()
        flip(machine.path, machine.path.read_bytes().index(b"key07", (page - 1) * 4096))
        await machine.open(CONTEXT)
        await restore(machine)
        await apply(machine, batch_of(1001, [Put("later", b"")]))
        assert await has_forgotten(machine)


async def test_deleted_values_count_towards_a_checkpoint(tmp_path, wal_sizes):
    async with filled(tmp_path) as machine:
        machine.defer_syncs()
        for number in range(96):
            await apply(machine, batch_of(100 + number, [Delete(f"key{number:02}")]))
        assert max(wal_sizes) < 1.5 * MIB


async def test_a_restore_that_does_not_fit_leaves_the_old_data_serving(tmp_path):
    async with filled(tmp_path) as machine:
        await machine._opened()[1].run(lambda connection: connection.execute("PRAGMA max_page_count=3500").fetchall())
        with pytest.raises(StorageFull):
            await machine.restore(
                meta_at(1000), state_of([record(f"{each:03}", bytes(100_000)) for each in range(100)])
            )
        await apply(machine, batch_of(97, [Put("later", bytes(500_000))]))
        await machine.close()
        await machine.open(CONTEXT)
        assert (machine.query(Get("key95")).value, machine.query(Get("000"))) == (SECRET * 8192, None)
        assert (machine.query(Get("later")).revision, await tables_of(machine)) == (97, 1)


@pytest.mark.parametrize("key_bytes", [8, 600, 1100])
@pytest.mark.parametrize("sizes", [[0], [100], [1400], [2100], [4030], [4096], [4000, 100], [2100, 2000], range(9000)])
@pytest.mark.thorough(keep_one_in=2)
async def test_the_room_for_a_restore_is_not_underestimated(tmp_path, key_bytes, sizes):
    choose = random.Random(1).choice
    records = [record(f"{each:0{key_bytes}}", bytes(choose(sizes))) for each in range(1000)]
    (pages := Pages()).add(rows_of(records))
    await (machine := SqliteKvStateMachine(tmp_path / "kv.db")).open(CONTEXT)
    empty_bytes = await machine.measure_state_bytes()
    await machine.restore(meta_at(1000), state_of(records))
    await machine.close()
    needed_bytes = 2 * (len(machine.path.read_bytes()) - empty_bytes - 2 * 4096)  # once more in the write-ahead log
    assert needed_bytes <= pages.file_bytes <= max(1.5 * needed_bytes, needed_bytes + 250 * len(records))
