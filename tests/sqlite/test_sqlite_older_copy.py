"""An older copy that is written over a database gives errors, never old values. SQLite's own tools raise no alarm."""

import asyncio
import errno
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import asynccontextmanager, closing

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.conformance.log_case import context
from raftkit_core.testing.conformance.log_storage import entries, log_id, vote
from raftkit_core.testing.conformance.machine_case import apply, batch_of, snapshot_of
from raftkit_core.types.kv import Get, ListKeys, Put
from raftkit_core.types.log_id import index_of, next_index
from raftkit_sqlite import SqliteKvOptions, SqliteKvStateMachine, SqliteLogStorage, SqliteOptions, older_copy

pytestmark = pytest.mark.slow

KEYS = [f"k{number:02}" for number in range(60)]


def refused():
    return pytest.raises(StorageCorrupt, match="older state")


@asynccontextmanager
async def opened(adapter, *, read_only=False):
    given = context()
    given.read_only = read_only
    await adapter.open(given)
    try:
        yield adapter
    finally:
        await adapter.close()


def kv(folder, **options):
    return opened(SqliteKvStateMachine(folder / "kv.db", SqliteKvOptions(**options)))


def log(folder, **options):
    return opened(SqliteLogStorage(folder / "raft.db", SqliteOptions(**options)))


async def put(machine, word, keys=KEYS):
    start = max(index_of((await machine.applied_state()).applied), 0) + 1
    await apply(machine, batch_of(start, [Put(key, word.ljust(300)) for key in keys]))


async def words(machine):
    return {each.value.strip() for each in await machine.query(ListKeys("k"))}


async def append(storage, count=20):
    start = next_index((await storage.read_state()).last_log_id)
    added = entries(1, start, start + count, b"x" * 300)
    await storage.write(LogBatch(vote=vote(1), entries=added, committed=log_id(1, start + count - 1)))


def sql(machine, statement):
    with closing(sqlite3.connect(machine.path, isolation_level=None)) as other:
        other.execute(statement).fetchall()


def killed(folder):
    return shutil.copytree(folder, folder.with_name("killed"), ignore=shutil.ignore_patterns("*-shm"))


@pytest.fixture
def live(tmp_path):
    """The folder of two stopped stores, beside a backup of each that is older."""
    folder = tmp_path / "live"

    async def write(word):
        async with kv(folder) as machine, log(folder) as storage:
            await put(machine, word)
            await append(storage)

    asyncio.run(write(b"old"))
    for name in "kv.db", "raft.db":
        shutil.copyfile(folder / name, tmp_path / name)
    asyncio.run(write(b"new"))
    return folder


def cp(folder, name="kv.db"):
    shutil.copyfile(folder.parent / name, folder / name)
    os.utime(folder / name, (later := time.time() + 1, later))  # no operator is faster than the file system's clock


async def assert_refused_at_start(opening):
    with refused() as raised:
        async with opening:
            pass
    assert raised.value.is_damage


@pytest.fixture
def crashed(live):
    async def crash():
        async with kv(live) as machine, log(live) as storage:
            machine.defer_syncs()
            await put(machine, b"new", KEYS[:1])
            await append(storage, 1)
            return killed(live)

    return asyncio.run(crash())


@pytest.mark.parametrize(("store", "name"), [(kv, "kv.db"), (log, "raft.db")])
async def test_a_start_refuses_it_even_after_another_program_has_checkpointed(crashed, store, name):
    cp(crashed, name)
    await assert_refused_at_start(store(crashed))
    with closing(sqlite3.connect(crashed / name)) as other:
        other.execute("SELECT * FROM meta").fetchall()
    assert not (crashed / f"{name}-wal").exists()
    await assert_refused_at_start(store(crashed))
    (crashed / name).unlink()
    for _ in range(2):
        async with store(crashed):
            pass


async def test_an_inspection_refuses_it_and_changes_nothing(crashed):
    cp(crashed)
    notes = (crashed / "kv.db.lock").read_bytes()
    await assert_refused_at_start(opened(SqliteKvStateMachine(crashed / "kv.db"), read_only=True))
    assert (crashed / "kv.db.lock").read_bytes() == notes


async def test_the_hint_leads_back_to_the_files_that_were_kept(crashed):
    kept = (crashed / "kv.db").read_bytes()
    cp(crashed)
    await assert_refused_at_start(kv(crashed))
    (crashed / "kv.db").write_bytes(kept)
    (crashed / "kv.db.lock").unlink()
    async with kv(crashed) as machine:
        assert await words(machine) == {b"new"}


async def test_the_backup_without_the_wal_is_an_earlier_state_that_opens(crashed):
    cp(crashed)
    await assert_refused_at_start(kv(crashed))
    (crashed / "kv.db-wal").unlink()
    for _ in range(2):
        async with kv(crashed) as machine:
            assert await words(machine) == {b"old"}
            assert index_of((await machine.applied_state()).applied) == len(KEYS)


async def test_a_copy_by_vacuum_into_fits_no_wal(live):
    (live.parent / "kv.db").unlink()
    async with kv(live) as machine:
        sql(machine, f"VACUUM INTO '{live.parent / 'kv.db'}'")
        await put(machine, b"newer", KEYS[:1])
        folder = killed(live)
        cp(live)
        with refused():
            await machine.measure_state_bytes()
    cp(folder)
    await assert_refused_at_start(kv(folder))


@pytest.mark.parametrize("first", ["probe", "write", "sync", "snapshot", "scrub", "close"])
async def test_an_open_machine_notices_it_before_the_evidence_is_gone(live, first, monkeypatch):
    monkeypatch.setattr(older_copy, "CHECK_SECONDS", 0)
    async with kv(live) as machine:
        sync = machine.defer_syncs()
        await put(machine, b"new", KEYS[:1])
        view = machine.snapshot()
        cp(live)

        async def read_view():
            return [chunk async for chunk in view]

        calls = {"probe": machine.measure_state_bytes, "write": lambda: put(machine, b"new", KEYS[:1]), "sync": sync}
        calls |= {"snapshot": read_view, "scrub": machine.scrub}
        if first != "close":
            for call in calls[first], lambda: machine.query(Get(KEYS[-1])), lambda: words(machine):
                with refused():
                    await call()
    await assert_refused_at_start(kv(live))


@pytest.mark.parametrize("writes_again", [False, True])
@pytest.mark.parametrize("by", ["node", "PASSIVE", "TRUNCATE"])
async def test_a_checkpoint_outdates_a_backup_that_was_harmless(live, by, writes_again):
    async with kv(live) as machine:
        sync = machine.defer_syncs()
        shutil.copyfile(live / "kv.db", live.parent / "kv.db")
        await put(machine, b"newer")
        await sync() if by == "node" else sql(machine, f"PRAGMA wal_checkpoint({by})")
        if writes_again:
            await put(machine, b"newer", KEYS[:1])
        await machine.measure_state_bytes()
        folder = killed(live)
        cp(live)
        with refused():
            await machine.measure_state_bytes()
        with refused():
            machine.query(Get(KEYS[-1]))
    cp(folder)
    if writes_again:
        await assert_refused_at_start(kv(folder))
    elif by != "TRUNCATE":
        async with kv(folder) as machine:  # the write-ahead log still has all that the backup lacks
            assert await words(machine) == {b"newer"}


@pytest.mark.parametrize("durability", ["full", "relaxed"])
@pytest.mark.parametrize("first", ["probe", "write", "read", "close"])
async def test_an_open_log_notices_it_before_an_automatic_checkpoint(live, first, durability):
    async with log(live, durability=durability, wal_autocheckpoint=20) as storage:
        await append(storage, 1)
        cp(live, "raft.db")
        calls = {"probe": storage._raftkit_probe, "write": lambda: append(storage, 500)}
        calls["read"] = lambda: storage.read(0, 1, 1000)
        if first != "close":
            with refused():
                await calls[first]()
    await assert_refused_at_start(log(live))


async def test_cutting_off_committed_entries_raises_no_alarm(live):
    async with log(live, wal_autocheckpoint=1) as storage:
        await append(storage)
        await storage.write(LogBatch(truncate_since=5))
        await append(storage, 1)
        folder = killed(live)
    async with log(folder) as storage:
        assert (await storage.read_state()).last_log_id == log_id(1, 5)


async def test_a_backup_from_within_the_current_wal_loses_nothing(live):
    async with kv(live) as machine:
        await put(machine, b"newer")
        with closing(sqlite3.connect(machine.path)) as db, closing(sqlite3.connect(live.parent / "kv.db")) as copy:
            db.backup(copy)
        await put(machine, b"newest")
        cp(live)
        await machine.measure_state_bytes()
        assert await words(machine) == {b"newest"}
        folder = killed(live)
    async with kv(folder) as machine:
        assert await words(machine) == {b"newest"}


async def test_a_restore_through_sqlite_opens_as_an_earlier_state(live):
    async with kv(live) as machine:
        await put(machine, b"newer")
        with closing(sqlite3.connect(live.parent / "kv.db")) as copy, closing(sqlite3.connect(machine.path)) as db:
            copy.backup(db)
        sql(machine, "PRAGMA wal_checkpoint")
        with refused():
            await machine.measure_state_bytes()
    async with kv(live) as machine:
        assert await words(machine) == {b"old"}


OTHER_PROGRAM = """
import sqlite3, sys
for line in sys.stdin:
    other = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=30)
    other.execute(line).fetchall()
    other.close()
    print(flush=True)
"""


def other_program(path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    return subprocess.Popen([sys.executable, "-c", OTHER_PROGRAM, path], **pipes)


@pytest.mark.parametrize("defers", [pytest.param(False, marks=pytest.mark.thorough), True])
@pytest.mark.thorough
async def test_other_programs_raise_no_alarm_and_the_looks_keep_sqlite_s_locks(live, defers):
    statements = ["SELECT * FROM data_0", "VACUUM"]
    statements += [f"PRAGMA wal_checkpoint({mode})" for mode in ("PASSIVE", "RESTART", "TRUNCATE")]
    async with kv(live, wal_autocheckpoint=20) as machine:
        if defers:
            machine.defer_syncs()
        with other_program(machine.path) as other:
            for number, statement in enumerate(2 * statements):
                await put(machine, b"%d" % number, KEYS[: 60 if number % 2 else 1])
                print(statement, file=other.stdin, flush=True)
                for _ in range(5):
                    await machine.measure_state_bytes()
                assert other.stdout.readline() == "\n"
                await snapshot_of(machine)
                assert (live / "kv.db-wal").exists()  # without the locks, the other program would delete it
                async with kv(folder := killed_by_another_process(live)) as copy:
                    assert await words(copy) == await words(machine)
                shutil.rmtree(folder)


def killed_by_another_process(folder):
    """Closing a file in this process would drop SQLite's locks on it."""
    script = "import shutil, sys; shutil.copytree(*sys.argv[1:], ignore=shutil.ignore_patterns('*-shm'))"
    subprocess.run([sys.executable, "-S", "-c", script, folder, folder.with_name("killed")], check=True)
    return folder.with_name("killed")


async def test_a_restart_of_the_wal_between_two_checks_raises_no_alarm(live, monkeypatch):
    monkeypatch.setattr(older_copy, "CHECK_SECONDS", 3600)
    async with kv(live) as machine:
        machine.defer_syncs()
        await put(machine, b"newer")
        sql(machine, "PRAGMA wal_checkpoint")
        for word in b"later", b"latest":
            await put(machine, word)
        await machine.measure_state_bytes()
        assert await words(machine) == {b"latest"}
        cp(live)
        with refused():
            await machine.measure_state_bytes()


async def test_a_restart_of_the_wal_that_cannot_be_read_raises_no_alarm(live, monkeypatch):
    def unreadable(*_):
        raise OSError(errno.EMFILE, "too many open files")

    async with kv(live) as machine:
        with monkeypatch.context() as patch:
            patch.setattr(older_copy, "new_salts", unreadable)
            await put(machine, b"newer")
        await put(machine, b"newest")
        await machine.measure_state_bytes()
        assert await words(machine) == {b"newest"}


async def test_the_looks_leave_no_files_open(live):
    """SQLite postpones closing a file on which the process has locks."""
    async with kv(live) as machine:
        counts = []
        for _ in range(20):
            await machine.measure_state_bytes()
            counts.append(len(os.listdir("/dev/fd")))
        assert max(counts) == counts[0]


async def test_a_damaged_floor_refuses_no_store(crashed):
    notes = json.loads((crashed / "kv.db.lock").read_text())
    notes["floor"][0][1] += 1
    (crashed / "kv.db.lock").write_text(json.dumps(notes))
    async with kv(crashed) as machine:
        assert await words(machine) == {b"new"}


async def test_a_floor_that_outlives_its_database_refuses_no_store(live, crashed):
    """A release that does not know the floor may leave it beside a new database."""
    floor = json.loads((crashed / "kv.db.lock").read_text())["floor"]
    shutil.rmtree(crashed)
    async with kv(fresh := live.with_name("fresh")) as machine:
        await put(machine, b"first")
        folder = killed(fresh)
    notes = json.loads((folder / "kv.db.lock").read_text())
    (folder / "kv.db.lock").write_text(json.dumps(notes | {"floor": floor}))
    async with kv(folder) as machine:
        await put(machine, b"second")
        await machine.measure_state_bytes()


async def test_a_copy_whose_lock_file_was_taken_after_a_checkpoint_opens(live):
    async with kv(live) as machine:
        await put(machine, b"newer")
        folder = killed(live)
        sql(machine, "PRAGMA wal_checkpoint")
        await machine.measure_state_bytes()
        await put(machine, b"newest")
        shutil.copyfile(live / "kv.db.lock", folder / "kv.db.lock")
    async with kv(folder) as machine:
        await machine.measure_state_bytes()
        assert await words(machine) == {b"newer"}


async def test_a_new_store_is_not_compared_with_the_deleted_one(live):
    async with kv(live) as machine:
        session, database = machine._opened()
        session.lock.expect_floor(await database.run(session.progress), "")
        folder = killed(live)
    for name in "kv.db", "kv.db-wal":
        (folder / name).unlink()
    async with kv(folder) as machine:
        assert await words(machine) == set()
        assert machine._opened()[0].lock.floor is None
