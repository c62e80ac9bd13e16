"""The helpers for authors of adapters: the lock, the owner check, the guard, and snapshots of rows."""

import errno
import json
import os
import sqlite3
from contextlib import closing

import msgspec
import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError, StorageFull, StorageLocked
from raftkit_core.storage import lock as lock_module
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.identity import StoreOwner
from raftkit_core.storage.lock import StoreLock
from raftkit_core.storage.rows import RowSnapshot, decode_rows
from raftkit_core.testing.conformance.machine_case import stream
from raftkit_core.types.adapter import AdapterContext

GUARD = StoreGuard("rows", subject="state machine")


def test_a_lock_file_of_a_released_node_keeps_out_this_one_and_the_other_way_round(tmp_path):
    fcntl = pytest.importorskip("fcntl")
    notes = {"wal": True, "synced": True, "length": {"size": 7, "salts": "ab"}}
    lock = StoreLock(tmp_path / "n1.db")
    with (tmp_path / "n1.db.lock").open("w") as released:
        fcntl.flock(released, fcntl.LOCK_EX)
        print(json.dumps({"node": "old", "pid": 1, "host": "elsewhere"} | notes), file=released, flush=True)
        with pytest.raises(StorageLocked, match="node old, process 1 on elsewhere"):
            lock.acquire("n1")
    lock.acquire("n1")
    with lock.path.open() as released:
        with pytest.raises(BlockingIOError):
            fcntl.flock(released, fcntl.LOCK_EX | fcntl.LOCK_NB)
        record = json.load(released)
    assert (record.pop("node"), record.pop("pid"), bool(record.pop("host")), record) == ("n1", os.getpid(), True, notes)
    lock.release()
    lock.acquire("n1")
    assert lock.notes == notes
    lock.release()


def test_the_lock_is_taken_on_a_full_disk(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(lock_module, "write_at", full)
    monkeypatch.setattr(lock_module, "NAME_WAIT_S", 0)
    lock = StoreLock(tmp_path / "log")
    lock.acquire("n1")
    with pytest.raises(StorageLocked, match="unknown process"):
        StoreLock(tmp_path / "log").acquire("n2")
    lock.release()


@pytest.mark.parametrize("field", StoreOwner.__struct_fields__)
def test_data_is_refused_if_any_field_of_its_owner_differs(field):
    context = AdapterContext("n1", clock=SystemClock(), cluster="c", group="g")
    owner = StoreOwner.of(context, "bank/1")
    owner.check(context, "bank/1", "here")
    with pytest.raises(IdentityError, match=r"here .*other") as refused:
        msgspec.structs.replace(owner, **{field: "other"}).check(context, "bank/1", "here")
    assert refused.value.hint


def fail_with(error):
    raise error


def fill_a_database():
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript("PRAGMA max_page_count = 1; CREATE TABLE t (a)")


@pytest.mark.parametrize(
    ("fail", "expected"),
    [
        (lambda: fail_with(OSError(errno.ENOSPC, "no space")), StorageFull),
        (fill_a_database, StorageFull),
        (lambda: fail_with(TimeoutError()), StorageError),
        (lambda: fail_with(KeyError("of the driver")), StorageError),
        (lambda: msgspec.msgpack.decode(b"\xc1"), StorageCorrupt),
    ],
)
def test_the_guard_gives_a_typed_error_with_a_hint(fail, expected):
    guard = StoreGuard("pg://host", subject="log", driver_errors=(KeyError,))
    with pytest.raises(StorageError, match="pg://host") as raised, guard.translating("read"):
        fail()
    assert (type(raised.value), raised.value.subject, raised.value.verb) == (expected, "log", "read")
    assert raised.value.hint
    guard.check_writable()


@pytest.mark.parametrize(
    ("error", "first"), [(OSError(errno.EIO, "bad"), StorageError), (ValueError("bad"), ValueError)]
)
def test_after_any_failed_write_the_guard_runs_no_further_one(error, first):
    guard = StoreGuard("file", subject="log")
    with pytest.raises(first), guard.writing():
        raise error
    with pytest.raises(StorageError, match=r"an earlier write failed.*bad"), guard.writing():
        pytest.fail("the write ran")


def test_a_database_that_is_cut_within_a_large_value_is_damage(tmp_path):
    """The last insert stays in the -wal file, so SQLite takes the size from there and reads past the cut."""
    with closing(sqlite3.connect(tmp_path / "live.db", isolation_level=None)) as live:
        live.executescript("""
            PRAGMA journal_mode = wal;
            CREATE TABLE t (a);
            INSERT INTO t VALUES (randomblob(90000));
            PRAGMA wal_checkpoint(truncate);
            INSERT INTO t VALUES (randomblob(9000));
        """)
        (tmp_path / "cut.db").write_bytes((tmp_path / "live.db").read_bytes()[:50_000])
        (tmp_path / "cut.db-wal").write_bytes((tmp_path / "live.db-wal").read_bytes())
    with closing(sqlite3.connect(tmp_path / "cut.db")) as cut:
        with pytest.raises(StorageCorrupt) as raised, GUARD.translating("read"):
            cut.execute("SELECT a FROM t").fetchall()
        assert raised.value.is_damage


async def test_rows_of_any_size_come_back_and_the_source_is_released_once():
    rows, released = [(1, b""), (2, b"x" * 3_000_000), *((n, b"y") for n in range(3, 1000))], []
    snapshot = RowSnapshot(rows, GUARD, lambda: released.append(True))
    chunks = [chunk async for chunk in snapshot]
    assert released == [True]
    await snapshot.aclose()
    assert released == [True]
    assert max(map(len, chunks)) <= 1024 * 1024
    assert [row async for some in decode_rows(stream(chunks), tuple[int, bytes]) for row in some] == rows


async def test_a_snapshot_that_is_dropped_is_released_and_one_that_is_closed_does_not_look_complete():
    released = []
    RowSnapshot([1], GUARD, lambda: released.append(True))
    assert released == [True]
    snapshot = RowSnapshot([b"x" * 300_000] * 3, GUARD)
    await anext(snapshot)
    snapshot.close()
    with pytest.raises(StorageError, match="closed"):
        await anext(snapshot)


async def test_a_stream_that_is_cut_extended_or_of_another_type_is_damage():
    whole = b"".join([chunk async for chunk in RowSnapshot(["a", "bc"], GUARD)])
    for data, row_type in [*((whole[:end], str) for end in range(len(whole))), (whole * 2, str), (whole, int)]:
        with pytest.raises(StorageCorrupt):
            _ = [rows async for rows in decode_rows(stream([data]), row_type)]
