"""Damage in the write-ahead log is refused, a torn end is recovered, and no healthy store is refused."""

import asyncio
import random
import shutil
import sqlite3
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkit_core.errors import StorageCorrupt
from raftkit_core.offline.verify import verify_store
from raftkit_core.storage.file_snapshots import FileSnapshotStorage
from raftkit_core.storage.interface import LogBatch, LogState
from raftkit_core.testing.conformance.log_storage import context, entries, log_id, opened, read_all, vote, write
from raftkit_core.types.log_id import index_of
from raftkit_sqlite import SqliteLogStorage, SqliteOptions, file_session
from raftkit_sqlite.lock import FileLock
from raftkit_sqlite.wal import KEPT_BYTES, WalLength

HEADER, FRAME = 32, 24 + 4096
FIELDS = {"page": 0, "size": 4, "salt 1": 8, "salt 2": 12, "checksum 1": 16, "checksum 2": 20, "content": 24 + 2000}
FILES = ("n1.db", "n1.db-wal", "n1.db.lock")


def copy_store(source: Path, target: Path) -> Path:
    """Copy the files of an open store, which gives the state that a crash would leave. Returns the database's path."""
    target.mkdir(exist_ok=True)
    for name in FILES:
        (target / name).unlink(missing_ok=True)
        if (source / name).exists():
            shutil.copyfile(source / name, target / name)
    return target / "n1.db"


async def crashed_store(tmp_path: Path, options: SqliteOptions | None = None) -> tuple[Path, list[LogState]]:
    """A store that was killed after transactions of one and of several pages, and its state after each."""
    live = tmp_path / "live"
    live.mkdir()
    states = []
    async with opened(lambda: SqliteLogStorage(live / "n1.db", options)) as storage:
        for term in range(1, 9):
            await write(storage, LogBatch(vote=vote(term)))
            states.append(await storage.read_state())
            first = 3 * (term - 1)
            shutil.copyfile(live / "n1.db.lock", tmp_path / "notes before the last sync")
            await write(storage, LogBatch(entries=entries(term, first, first + 3, b"x" * 3000)))
            states.append(await storage.read_state())
        return copy_store(live, tmp_path / "crashed"), states


async def state_of(path: Path, options: SqliteOptions | None = None) -> LogState:
    """The state of the store after a restart, with every entry read."""
    async with opened(lambda: SqliteLogStorage(path, options)) as storage:
        state = await storage.read_state()
        if state.last_log_id is not None:
            await read_all(storage, 0, index_of(state.last_log_id) + 1)
        return state


def frames(path: Path) -> list[tuple[int, bool]]:
    """Where each frame begins, and whether it ends a transaction."""
    data = path.with_name("n1.db-wal").read_bytes()
    places = range(HEADER, len(data) - FRAME + 1, FRAME)
    return [(at, data[at + 4 : at + 8] != bytes(4)) for at in places]


def change(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


@pytest.mark.slow
@pytest.mark.claim("fault-D19")
async def test_one_changed_byte_in_an_older_transaction_is_refused_whatever_field_it_is_in(tmp_path: Path) -> None:
    crashed, _ = await crashed_store(tmp_path)
    found = frames(crashed)
    last = [at for at, is_commit in found if is_commit][-2]  # where the last transaction but one ends
    places = [at for at, _ in found if at <= last]
    rng = random.Random(13)
    for field, offset in FIELDS.items():
        for at in {places[0], places[-1], rng.choice(places)}:
            path = copy_store(crashed.parent, tmp_path / "damaged")
            wal = path.with_name("n1.db-wal")
            byte = wal.read_bytes()[at + offset + 3]
            change(wal, at + offset + 3, bytes([byte ^ (1 << rng.randrange(8))]))
            with pytest.raises(StorageCorrupt, match=r"n1\.db-wal") as refused:
                await state_of(path)
            assert refused.value.hint, (field, at)
            with pytest.raises(StorageCorrupt):  # the second open is refused too
                await state_of(path)


@pytest.mark.slow
async def test_a_commit_frame_that_lost_its_mark_is_refused(tmp_path: Path) -> None:
    """Without its commit mark, the damaged transaction looks like the beginning of the last transaction."""
    crashed, _ = await crashed_store(tmp_path)
    last_but_one = [at for at, is_commit in frames(crashed) if is_commit][-2]
    change(crashed.with_name("n1.db-wal"), last_but_one + 4, bytes(4))
    with pytest.raises(StorageCorrupt, match="later transaction"):
        await state_of(crashed)


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(0, HEADER, 4))
async def test_a_damaged_header_is_refused(tmp_path: Path, offset: int) -> None:
    crashed, _ = await crashed_store(tmp_path)
    wal = crashed.with_name("n1.db-wal")
    change(wal, offset, bytes([wal.read_bytes()[offset] ^ 0x40]))
    with pytest.raises(StorageCorrupt, match="header is damaged"):
        await state_of(crashed)


async def test_verify_names_a_damaged_write_ahead_log(tmp_path: Path) -> None:
    crashed, _ = await crashed_store(tmp_path)
    wal = crashed.with_name("n1.db-wal")
    change(wal, wal.stat().st_size // 2, b"damage")
    report = await verify_store(SqliteLogStorage(crashed), FileSnapshotStorage(tmp_path / "snapshots"), context())
    assert ["n1.db-wal" in finding.problem for finding in report.findings] == [True]


@pytest.mark.slow
async def test_a_log_that_was_emptied_or_cut_is_refused_until_it_is_put_back(tmp_path: Path) -> None:
    crashed, states = await crashed_store(tmp_path)
    wal = crashed.with_name("n1.db-wal")
    whole = wal.read_bytes()
    last_but_one = [at for at, is_commit in frames(crashed) if is_commit][-2] + FRAME
    for cut in (0, 1, HEADER, HEADER + FRAME, last_but_one, len(whole) - 1):
        wal.write_bytes(whole[:cut])
        with pytest.raises(StorageCorrupt, match=rf"n1\.db-wal was cut from {len(whole)} to {cut} bytes"):
            await state_of(crashed)
    wal.write_bytes(whole)
    assert await state_of(crashed) == states[-1]


async def test_a_log_cut_within_the_unconfirmed_transaction_gives_the_state_before_it(tmp_path: Path) -> None:
    live = tmp_path / "live"
    live.mkdir()
    async with opened(lambda: SqliteLogStorage(live / "n1.db")) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        before = await storage.read_state()
        path = copy_store(live, tmp_path / "crashed")
        await write(storage, LogBatch(entries=entries(1, 0, 3, b"x" * 3000)))
        path.with_name("n1.db-wal").write_bytes((live / "n1.db-wal").read_bytes()[:-1])
    assert await state_of(path) == before


@pytest.mark.slow
async def test_a_crash_at_any_step_of_emptying_the_log_is_not_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log is emptied when a store opens and when it closes. The files are copied before each change of the lock
    file, and after it."""
    crashed, _ = await crashed_store(tmp_path)
    copies: list[Path] = []
    expect_wal = FileLock.expect_wal

    def copying(lock: FileLock, expected: bool, *, synced: bool = False) -> None:
        copies.append(copy_store(crashed.parent, tmp_path / f"crash{len(copies)}"))
        expect_wal(lock, expected, synced=synced)
        copies.append(copy_store(crashed.parent, tmp_path / f"crash{len(copies)}"))

    with monkeypatch.context() as patched:
        patched.setattr(FileLock, "expect_wal", copying)
        async with opened(lambda: SqliteLogStorage(crashed)) as storage:
            at_open = len(copies)
            await write(storage, LogBatch(vote=vote(9)))
    assert 0 < at_open < len(copies)
    votes = [(await state_of(path)).vote for path in copies]
    assert votes == [vote(8)] * at_open + [vote(9)] * (len(copies) - at_open)


def test_a_log_may_be_shorter_only_after_sqlite_has_restarted_it() -> None:
    long = WalLength(KEPT_BYTES + 10 * FRAME, "old")
    assert WalLength(KEPT_BYTES, "old").is_cut_from(long)
    assert not WalLength(KEPT_BYTES, "new").is_cut_from(long)
    assert WalLength(KEPT_BYTES - 1, "new").is_cut_from(long)


@pytest.mark.slow
async def test_without_a_recorded_length_a_cut_log_gives_the_state_after_a_whole_transaction(tmp_path: Path) -> None:
    """Earlier releases did not record the length of the write-ahead log."""
    crashed, states = await crashed_store(tmp_path)
    crashed.with_name("n1.db.lock").write_text('{"node":"n1","pid":1,"host":"h","wal":true,"synced":true}')
    size = crashed.with_name("n1.db-wal").stat().st_size
    rng = random.Random(13)
    found = []
    for cut in sorted({0, 1, HEADER, HEADER + 1, HEADER + FRAME, size - 1, *(rng.randrange(size) for _ in range(12))}):
        path = copy_store(crashed.parent, tmp_path / "torn")
        with path.with_name("n1.db-wal").open("r+b") as file:
            file.truncate(cut)
        found.append(await state_of(path))
    assert found[0] == LogState()
    assert found[-1] == states[-2]
    places = [states.index(state) for state in found if state != LogState()]
    assert places == sorted(places)


@pytest.mark.slow
@pytest.mark.claim("fault-D4")
async def test_any_sectors_missing_from_the_last_transaction_leave_the_state_before_it(tmp_path: Path) -> None:
    """A power loss while it was written: the disk had some of its sectors and not others."""
    crashed, states = await crashed_store(tmp_path)
    wal = crashed.with_name("n1.db-wal").read_bytes()
    start = [at for at, is_commit in frames(crashed) if is_commit][-2] + FRAME
    # Frames of an older write-ahead log, which the unwritten sectors may still contain.
    older = bytearray(wal[HEADER : HEADER + len(wal) - start])
    for at in range(0, len(older), FRAME):
        older[at + 4 : at + 16] = b"\0\0\0\x09old salt"  # make each old frame a commit frame
    rng = random.Random(13)
    for case in range(40):
        torn = bytearray(wal)
        for sector in range(start - start % 512, len(wal), 512):
            if rng.random() < 0.4:
                begin, end = max(sector, start), min(sector + 512, len(wal))
                torn[begin:end] = bytes(end - begin) if case % 2 else older[begin - start : end - start]
        path = copy_store(crashed.parent, tmp_path / "torn")
        path.with_name("n1.db-wal").write_bytes(torn)
        shutil.copyfile(tmp_path / "notes before the last sync", path.with_name("n1.db.lock"))
        assert await state_of(path) in (states[-2], states[-1]), case


@pytest.mark.slow
@pytest.mark.thorough
async def test_old_frames_after_the_end_of_a_restarted_wal_are_not_damage(tmp_path: Path) -> None:
    live = tmp_path / "live"
    live.mkdir()
    options = SqliteOptions(wal_autocheckpoint=20)
    async with opened(lambda: SqliteLogStorage(live / "n1.db", options)) as storage:
        salts = set()
        for index in range(60):
            await write(storage, LogBatch(entries=entries(1, index, index + 1, b"x" * 3000)))
            crashed = copy_store(live, tmp_path / "crashed")
            wal = crashed.with_name("n1.db-wal").read_bytes()
            salts.add(wal[16:24])
            assert (await state_of(crashed)).last_log_id == log_id(1, index)
    assert len(salts) > 2


@pytest.mark.slow
async def test_remains_of_several_torn_transactions_are_no_damage(tmp_path: Path) -> None:
    """After each restart, a shorter transaction is written over the remains of the previous one and is torn too."""
    path, states = await crashed_store(tmp_path)
    expected = states[-2]
    for pages in (12, 7, 3):
        live = tmp_path / f"{pages}"
        copy_store(path.parent, live)
        async with opened(lambda live=live: SqliteLogStorage(live / "n1.db")) as storage:  # type: ignore[misc]
            state = await storage.read_state()
            assert state.vote is not None
            first = index_of(state.last_log_id) + 1
            await write(storage, LogBatch(vote=vote(state.vote.term + 1)))
            expected = await storage.read_state()
            notes = live.joinpath("n1.db.lock").read_bytes()  # they change only after the sync
            torn_at = live.joinpath("n1.db-wal").stat().st_size
            await write(storage, LogBatch(entries=entries(9, first, first + pages, b"y" * 3900)))
            path = copy_store(live, tmp_path / "crashed")
        change(path.with_name("n1.db-wal"), torn_at + 1000, b"torn")
        path.with_name("n1.db.lock").write_bytes(notes)
    assert await state_of(path) == expected


async def test_with_relaxed_durability_a_bad_frame_counts_as_a_torn_write(tmp_path: Path) -> None:
    relaxed = SqliteOptions(durability="relaxed")
    crashed, states = await crashed_store(tmp_path, relaxed)
    wal = crashed.with_name("n1.db-wal")
    change(wal, wal.stat().st_size // 2, b"torn")
    assert await state_of(crashed, relaxed) in states


@pytest.mark.slow
async def test_a_store_switched_to_relaxed_durability_is_not_refused_for_unsynced_frames(tmp_path: Path) -> None:
    crashed, states = await crashed_store(tmp_path)
    relaxed = SqliteOptions(durability="relaxed")
    async with opened(lambda: SqliteLogStorage(crashed, relaxed)) as storage:
        for term in range(20, 26):
            await write(storage, LogBatch(vote=vote(term)))
        path = copy_store(crashed.parent, tmp_path / "again")
    change(path.with_name("n1.db-wal"), HEADER + FRAME + 100, b"torn")
    state = await state_of(path, relaxed)
    assert state.last_log_id == states[-1].last_log_id


@pytest.mark.slow
async def test_a_store_behind_a_link_keeps_its_files_beside_the_target(tmp_path: Path) -> None:
    """SQLite does the same. Looking beside the link would report a healthy write-ahead log as missing."""
    crashed, states = await crashed_store(tmp_path)
    (tmp_path / "link.db").symlink_to(crashed)
    assert await state_of(tmp_path / "link.db") == states[-1]


@pytest.mark.slow
async def test_the_frames_of_a_vacuum_that_met_a_full_disk_are_no_commit(tmp_path):
    wal = tmp_path / "n1.db-wal"

    def vacuum(statement):
        """A frame's header precedes its page, so the commit mark can fit although the last page does not."""
        frame = wal.read_bytes()[-FRAME:]
        with wal.open("ab") as file:
            file.write((frame[:4] + bytes(4) + frame[8:]) * 9 + frame[:100])
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorname = "SQLITE_FULL"
        raise error

    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db", SqliteOptions(wal_autocheckpoint=20))) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        session = storage._opened()[0]
        session.tidy(SimpleNamespace(execute=vacuum, in_transaction=False))
        for term in range(2, 25):
            await write(storage, LogBatch(vote=vote(term)))
            await storage.check_files(lambda: asyncio.sleep(0))
            if term in (2, 12, 24):
                async with opened(lambda: SqliteLogStorage(copy_store(tmp_path, tmp_path / "killed"))) as killed:
                    assert (await killed.read_state()).vote == vote(term)
        assert session.lock.expects_synced_wal, "once the log has restarted, damage at its end is noticed again"
        assert session.lock.synced_frames.salts == WalLength.of(wal).salts


async def test_a_cut_is_noticed_in_what_was_written_after_a_failed_transaction(tmp_path):
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        storage._opened()[0]._distrust_wal_end()
        size_bytes = (tmp_path / "n1.db-wal").stat().st_size
        await write(storage, LogBatch(vote=vote(2)))
        crashed = copy_store(tmp_path, tmp_path / "crashed")
    wal = crashed.with_name("n1.db-wal")
    wal.write_bytes(wal.read_bytes()[:size_bytes])
    with pytest.raises(StorageCorrupt, match="was cut"):
        await state_of(crashed)


async def test_a_log_that_was_unreadable_after_a_failed_transaction_stays_distrusted(tmp_path, monkeypatch):
    """Nobody knows then whether the failed frames came before the log's next restart."""

    def unreadable(path):
        raise OSError("Input/output error")

    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db", SqliteOptions(wal_autocheckpoint=20))) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        session = storage._opened()[0]
        session._distrust_wal_end()
        with monkeypatch.context() as patch:
            patch.setattr(file_session, "WalLength", SimpleNamespace(of=unreadable))
            session._distrust_wal_end()
        for term in range(2, 30):
            await write(storage, LogBatch(vote=vote(term)))
        assert not session.lock.expects_synced_wal


async def test_a_log_that_stays_after_a_disk_failure_is_missed_if_it_is_deleted(tmp_path, monkeypatch):
    async with opened(lambda: SqliteLogStorage(tmp_path / "n1.db")) as storage:
        await write(storage, LogBatch(vote=vote(1)))
        session = storage._opened()[0]
        with monkeypatch.context() as patch:
            patch.setattr(type(session), "failure", OSError("Input/output error"))
            with session._closing():
                pass  # SQLite could not empty the log
        stopped = copy_store(tmp_path, tmp_path / "stopped")
    stopped.with_name("n1.db-wal").unlink()
    with pytest.raises(StorageCorrupt, match="is missing"):
        await state_of(stopped)
