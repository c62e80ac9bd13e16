"""With deferred syncs, ``sqlite-kv`` accepts any loss after its last sync, and refuses damage before it."""

import asyncio
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.testing.conformance.log_case import context
from raftkit_core.testing.conformance.machine_case import apply, batch_of
from raftkit_core.types.kv import Get, ListKeys, Put
from raftkit_sqlite import SqliteKvOptions, SqliteKvStateMachine

pytestmark = pytest.mark.slow

HEADER, FRAME = 32, 24 + 4096
SYNCED, LAST = 4, 8


@asynccontextmanager
async def opened(folder, options=None):
    machine = SqliteKvStateMachine(folder / "kv.db", options)
    await machine.open(context())
    try:
        yield machine
    finally:
        await machine.close()


async def put(machine, indexes, size=10):
    for index in indexes:
        await apply(machine, batch_of(index, [Put(f"k{index % 3}", b"%d " % index * size)]))


@pytest.fixture
def crash(tmp_path):
    """Gives the files of a machine that was killed, and the size of the synced part of its write-ahead log. A reader
    has kept the checkpoint from copying all, so the database file alone is not a valid state."""

    async def crash():
        live = tmp_path / "live"
        async with opened(live) as machine:
            sync = machine.defer_syncs()
            await put(machine, (1, 2))
            view = machine.snapshot()
            await put(machine, (3, SYNCED))
            await sync()
            synced_bytes = (live / "kv.db-wal").stat().st_size
            await put(machine, range(SYNCED + 1, LAST + 1))
            shutil.copytree(live, tmp_path / "crashed", ignore=shutil.ignore_patterns("*-shm"))
            await view.aclose()
        return tmp_path / "crashed", synced_bytes

    return crash


def with_flipped_byte(folder, offset):
    copy = shutil.copytree(folder, folder.with_name(f"flipped-{offset}"))
    data = bytearray((copy / "kv.db-wal").read_bytes())
    data[offset] ^= 1
    (copy / "kv.db-wal").write_bytes(data)
    return copy


async def test_a_bad_frame_after_the_sync_leaves_the_state_after_a_whole_batch(crash):
    folder, synced_bytes = await crash()
    found = set()
    for offset in range(synced_bytes, (folder / "kv.db-wal").stat().st_size, FRAME):
        async with opened(with_flipped_byte(folder, offset + 100)) as machine:
            index = (await machine.applied_state()).applied.index
            assert [machine.query(Get(f"k{at % 3}")).revision for at in range(index - 2, index + 1)] == [
                *range(index - 2, index + 1)
            ]
            found.add(index)
    assert found == set(range(SYNCED, LAST))


async def test_a_bad_frame_before_the_sync_is_refused(crash):
    folder, synced_bytes = await crash()
    for offset in (0, 17, *range(HEADER + 9, synced_bytes, FRAME), synced_bytes - 1):
        with pytest.raises(StorageCorrupt, match="synced"):
            async with opened(with_flipped_byte(folder, offset)):
                pass


async def test_a_log_that_ends_before_the_sync_is_refused(crash):
    folder, synced_bytes = await crash()
    with (folder / "kv.db-wal").open("r+b") as wal:
        wal.truncate(synced_bytes - FRAME)
    with pytest.raises(StorageCorrupt):
        async with opened(folder):
            pass


@pytest.mark.parametrize("size", [1, 5000])
async def test_the_write_ahead_log_stays_within_its_setting(tmp_path, size):
    async with opened(tmp_path, SqliteKvOptions(wal_autocheckpoint=50)) as machine:
        machine.defer_syncs()
        await put(machine, range(1, 300), size)
        assert (tmp_path / "kv.db-wal").stat().st_size < 70 * FRAME


async def test_closing_syncs_even_while_another_program_reads(tmp_path, monkeypatch):
    syncs = []
    async with opened(tmp_path) as machine:
        machine.defer_syncs()
        await put(machine, (1, 2))
        with closing(sqlite3.connect(tmp_path / "kv.db", isolation_level=None)) as other:
            other.execute("BEGIN")
            other.execute("SELECT * FROM meta").fetchall()
            await put(machine, (3,))
            monkeypatch.setattr("raftkit_sqlite.file_session.sync_data", syncs.append)
            await machine.close()
    assert len(syncs) == 1


@asynccontextmanager
async def overlapping_lists(machine):
    async def read():
        while not is_over:
            assert len(await machine.query(ListKeys("k"))) == 3

    is_over = False
    async with asyncio.TaskGroup() as readers:
        for _ in range(8):
            readers.create_task(read())
        try:
            yield
        finally:
            is_over = True


@pytest.mark.parametrize("syncs", ["every batch", "deferred", "asked for often"])
@pytest.mark.thorough
async def test_overlapping_lists_do_not_let_the_write_ahead_log_grow(tmp_path, monkeypatch, syncs):
    monkeypatch.setattr("raftkit_sqlite.kv_gate.GATE_WAIT_SECONDS", 60)
    async with opened(tmp_path, SqliteKvOptions(wal_autocheckpoint=200)) as machine:
        sync = None if syncs == "every batch" else machine.defer_syncs()
        await put(machine, (1, 2, 3))
        async with overlapping_lists(machine):
            for first in range(4, 304, 10):
                await put(machine, range(first, first + 10), 5000)
                if syncs == "asked for often":
                    await sync()
        assert (tmp_path / "kv.db-wal").stat().st_size < 500 * FRAME
        shutil.copytree(tmp_path, crashed := tmp_path / "crashed", ignore=shutil.ignore_patterns("*-shm", "crashed"))
    async with opened(crashed) as machine:
        assert (await machine.applied_state()).applied.index == 303


async def test_a_long_query_delays_the_others_only_for_a_while(tmp_path, monkeypatch):
    monkeypatch.setattr("raftkit_sqlite.kv_gate.GATE_WAIT_SECONDS", 0.01)
    async with opened(tmp_path, SqliteKvOptions(wal_autocheckpoint=50)) as machine:
        machine.defer_syncs()
        await put(machine, (1, 2, 3))
        async with machine._query_view() as long:
            await put(machine, range(4, 30), 5000)
            assert [each.revision for each in await machine.query(ListKeys("k"))] == [27, 28, 29]
            assert [each.revision for each in await long.list_keys(ListKeys("k"))] == [3, 1, 2]
