"""Replicated SQL: a durable state machine whose commands are SQL statements, in one SQLite file on each node.

    PYTHONPATH=docs/examples raftkit local up --state-machine import:sql_machine:make

It began as the package of ``raftkit plugins new state-machine``. ``sql_rules.py`` says what the SQL may do.
"""

import asyncio
import os
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from weakref import WeakSet

import sql_rules
from msgspec import msgpack
from sql_rules import Execute, Outcome, Rules, Select

from raftkit_core.errors import CommandRejected, StorageError
from raftkit_core.state_machine.interface import AppliedEntry, AppliedState, ApplyBatch, MsgspecCodec, RaftStateMachine
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import StoreGuard, damage_error
from raftkit_core.storage.identity import StoreOwner
from raftkit_core.storage.lock import StoreLock
from raftkit_core.storage.rows import RowSnapshot, decode_rows
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.digest import digest_of
from raftkit_core.util.durable_files import make_durable_folder, sync_data

WAL_BYTES = 16 * 1024 * 1024
"""The ``-wal`` file grows during a restore, and while a snapshot is read. Later writes shorten it to this size."""
SCHEMA = [
    "CREATE TABLE IF NOT EXISTS raft_state (owner BLOB NOT NULL, applied BLOB NOT NULL, membership BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS raft_records (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID",
]
QUERY_SECONDS = 5.0


class SqlMachine(RaftStateMachine):
    """Comments cite the clauses of ``RaftStateMachine``."""

    name = "sql/1"
    durable = True
    codec = MsgspecCodec(Execute, list[Outcome])
    query_type = Select

    def __init__(self, path: Path) -> None:
        self.path = path
        self._wal = Path(f"{path}-wal")
        self._lock = StoreLock(path)
        self._guard = StoreGuard(path, subject="state machine")
        self._writer: sqlite3.Connection | None = None
        """Used in threads, so that a sync does not block the event loop."""
        self._writer_lock = threading.Lock()
        self._reader: sqlite3.Connection | None = None
        """Used in the event loop, for short reads. It sees only committed transactions."""
        self._snapshots: WeakSet[RowSnapshot] = WeakSet()
        self._applied_index = -1
        self._queries = asyncio.Semaphore(2)
        """Slow queries must leave the processor to writes."""
        self._entrance = asyncio.Lock()

    # --- Open and close (M9, M11) ----------------------------------------------------------------------------------

    async def open(self, context: AdapterContext) -> None:
        try:
            with self._guard.translating("open"):
                await in_thread(self._open, context)
        except BaseException:
            await self.close()
            raise

    def _open(self, context: AdapterContext) -> None:
        if not context.creates and not self.path.exists():
            hint = "check the URL and the data folder"
            raise StorageError(f"{self.path} does not exist", verb="open", hint=hint, reason="no_store")
        make_durable_folder(self.path.parent)
        self._lock.acquire(context.node_id)
        self._guard.failure = None
        db = self._writer = self._connect()
        db.execute("PRAGMA journal_mode = WAL")  # readers and the writer do not wait for each other (M3)
        db.execute("PRAGMA synchronous = FULL")  # a commit survives a power loss (M5)
        db.execute("PRAGMA fullfsync = ON")  # also on macOS
        db.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")
        self._sync_wal()  # a killed process may have left its last commit unsynced (M12)
        with db:
            db.execute("BEGIN IMMEDIATE")
            for statement in SCHEMA:
                db.execute(statement)
            if stored := db.execute("SELECT owner FROM raft_state").fetchall():
                msgpack.decode(stored[0][0], type=StoreOwner).check(context, self.name, str(self.path))
            else:
                first = (StoreOwner.of(context, self.name), None, StoredMembership())
                db.execute("INSERT INTO raft_state VALUES (?, ?, ?)", [msgpack.encode(each) for each in first])
        self._rules = Rules(db, is_replicated=True)
        self._opened_as = self.path.stat()
        self._applied_index = self._stored_index(db)
        self._reader = self._connect()
        self._lock.watch_files(self.local_files())

    def _sync_wal(self) -> None:
        """Make all commits durable. A checkpoint would sync nothing while a reader keeps it from copying."""
        with suppress(FileNotFoundError), self._wal.open("r+b") as wal:
            sync_data(wal.fileno())

    def _connect(self) -> sqlite3.Connection:
        if self._reader is not None and not os.path.samestat(self._opened_as, self.path.stat()):
            raise StorageError(f"a copy has replaced {self.path}", subject="state machine")  # it may lack writes
        return sqlite3.connect(self.path, isolation_level=None, check_same_thread=False, cached_statements=0)

    async def close(self) -> None:
        reader, self._reader = self._reader, None
        await in_thread(self._close, [*self._snapshots, reader])

    def _close(self, readers: list[RowSnapshot | sqlite3.Connection | None]) -> None:
        with self._writer_lock:
            writer, self._writer = self._writer, None
            for each in (*readers, writer):
                if each is not None:
                    each.close()
            self._lock.release()

    def _opened(self, db: sqlite3.Connection | None) -> sqlite3.Connection:
        if db is None:
            raise StorageError(f"{self.path} is not open", subject="state machine")
        return db

    def _stored_index(self, db: sqlite3.Connection) -> int:
        [(stored,)] = db.execute("SELECT applied FROM raft_state").fetchall()
        applied = msgpack.decode(stored, type=LogId | None)
        return -1 if applied is None else int(applied.index)

    def _check_position(self, db: sqlite3.Connection) -> None:
        """Notice a backup that another program has restored into the open file."""
        if self._applied_index > self._stored_index(db):
            raise damage_error(self.path, subject="state machine", verb="read", what="it has an older state now")

    # --- Writing --------------------------------------------------------------------------------------------------

    async def _write[T](self, job: Callable[..., T], *arguments: object) -> T:
        """Run ``job(db, *arguments)`` in a thread. If it fails, all later writes fail too (M10)."""

        def run() -> T:
            with self._writer_lock, self._guard.writing():
                return job(self._opened(self._writer), *arguments)

        return await in_thread(run)

    async def apply(self, batch: ApplyBatch) -> Sequence[Any]:
        return await self._write(self._apply, batch)

    def _apply(self, db: sqlite3.Connection, batch: ApplyBatch) -> list[Any]:
        results: list[Any] = []
        with db:  # data, position and records in one transaction (M5)
            db.execute("BEGIN IMMEDIATE")
            self._check_position(db)
            for entry in batch.entries:
                results.append(self._execute(db, entry))
                if not db.in_transaction:
                    # OR ROLLBACK and RAISE(ROLLBACK) undo the whole transaction, so repeat what had succeeded.
                    db.execute("BEGIN IMMEDIATE")
                    for earlier, result in zip(batch.entries, results, strict=False):
                        if not isinstance(result, CommandRejected):
                            self._repeat(earlier)
            self._save_position(db, batch.last_log_id, batch.membership, batch.seal(results))
        self._applied_index = batch.last_log_id.index
        return results

    def _execute(self, db: sqlite3.Connection, entry: AppliedEntry) -> list[Outcome] | CommandRejected:
        """A refusal is a result, and changes nothing (M2)."""
        self._rules.time_ms = entry.time_ms
        db.execute("SAVEPOINT command")
        try:
            return [self._rules.run(statement) for statement in entry.command.statements]
        except CommandRejected as refusal:
            if db.in_transaction:
                db.execute("ROLLBACK TO command")
            return refusal
        finally:
            if db.in_transaction:
                db.execute("RELEASE command")

    def _repeat(self, entry: AppliedEntry) -> None:
        self._rules.time_ms = entry.time_ms
        for statement in entry.command.statements:
            self._rules.run_unchecked(statement)

    def _save_position(
        self,
        db: sqlite3.Connection,
        applied: LogId | None,
        membership: StoredMembership | None,
        records: Iterable[tuple[bytes, bytes | None]],
    ) -> None:
        db.execute("UPDATE raft_state SET applied = ?", (msgpack.encode(applied),))
        if membership is not None:
            db.execute("UPDATE raft_state SET membership = ?", (msgpack.encode(membership),))
        for key, value in records:
            if value is None:
                db.execute("DELETE FROM raft_records WHERE key = ?", (key,))
            else:
                db.execute("REPLACE INTO raft_records VALUES (?, ?)", (key, value))

    async def restore(self, meta: SnapshotMeta, chunks: AsyncIterator[bytes]) -> None:
        await self.restore_all(meta, chunks, {})

    async def restore_all(
        self, meta: SnapshotMeta, chunks: AsyncIterator[bytes], records: Mapping[bytes, bytes]
    ) -> None:
        """One transaction, which commits only after the last chunk has arrived (M4)."""
        try:
            await self._write(self._begin_restore)
            async for rows in decode_rows(chunks, sql_rules.Row):
                await self._write(sql_rules.load, rows)
            await self._write(self._finish_restore, meta, records)
        except BaseException:
            with suppress(StorageError):
                await self._write(sqlite3.Connection.rollback)
            raise

    def _begin_restore(self, db: sqlite3.Connection) -> None:
        db.execute("BEGIN IMMEDIATE")
        db.execute("DELETE FROM raft_records")
        sql_rules.clear(db)

    def _finish_restore(self, db: sqlite3.Connection, meta: SnapshotMeta, records: Mapping[bytes, bytes]) -> None:
        self._save_position(db, meta.last_log_id, meta.membership, records.items())
        db.commit()
        self._applied_index = self._stored_index(db)

    # --- Reading --------------------------------------------------------------------------------------------------

    async def applied_state(self) -> AppliedState:
        db = self._opened(self._reader)
        with self._guard.translating("read"):
            [(applied, membership)] = db.execute("SELECT applied, membership FROM raft_state").fetchall()
            return AppliedState(
                msgpack.decode(applied, type=LogId | None),
                msgpack.decode(membership, type=StoredMembership),
                dict(db.execute("SELECT key, value FROM raft_records")),
            )

    async def query(self, query: Any) -> Outcome:
        if not isinstance(query, Select):
            raise CommandRejected(f"{type(query).__name__} is not a query of this state machine")
        self._check_position(self._opened(self._reader))
        async with self._entrance:
            await self._shorten_wal()
            await self._queries.acquire()
        try:
            return await in_thread(self._select, query)
        finally:
            self._queries.release()

    async def _shorten_wal(self) -> None:
        """SQLite restarts its log only when nobody reads it, so queries that always overlap would let it grow."""
        if self._wal.stat().st_size > 2 * WAL_BYTES:
            async with self._queries, self._queries:
                await self._write(self._checkpoint)

    def _checkpoint(self, db: sqlite3.Connection) -> None:
        with closing(sqlite3.connect(self.path, timeout=0)) as impatient:  # writes must not wait for a snapshot
            impatient.execute("PRAGMA checkpoint_fullfsync = ON")
            impatient.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def _select(self, query: Select) -> Outcome:
        """A query runs on one node, so it may use any function, and the clock may end it."""
        deadline = time.monotonic() + QUERY_SECONDS
        with self._guard.translating("read"), closing(self._connect()) as db:
            db.execute("PRAGMA query_only = ON")
            db.set_progress_handler(lambda: time.monotonic() > deadline, 10_000)
            return Rules(db, is_replicated=False).run(query)

    def snapshot(self) -> RowSnapshot:
        """Not ``async def``: the state must be fixed now, before the next batch is applied (M3)."""
        self._opened(self._reader)
        with self._guard.translating("read"):
            db = self._connect()
            try:
                db.execute("BEGIN")
                self._check_position(db)  # the first read fixes what the transaction sees
                snapshot = RowSnapshot(sql_rules.dump(db), self._guard, db.close)
            except BaseException:
                db.close()
                raise
        self._snapshots.add(snapshot)
        return snapshot

    def digest(self) -> Awaitable[str]:
        """Not ``async def`` either, for the same reason (M7)."""
        return digest_of(self.snapshot())

    async def measure_state_bytes(self) -> int:
        used = "SELECT (page_count - freelist_count) * page_size"
        with self._guard.translating("read"):
            self._check_position(self._opened(self._reader))
            sql = f"{used} FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
            return int(self._opened(self._reader).execute(sql).fetchall()[0][0])

    def local_folder(self) -> Path:
        """The node watches the free space of this folder's disk."""
        return self.path.parent

    def local_files(self) -> list[Path]:
        """The node notices if one of these is deleted or replaced, and ``raftkit node rejoin`` moves them."""
        return [self.path] if self._reader is None else [self.path, self._wal]


def make(context: AdapterContext) -> SqlMachine:
    """The factory, for ``state_machine=make`` or ``import:sql_machine:make``."""
    return SqlMachine((context.data_dir or Path()) / "sql.db")
