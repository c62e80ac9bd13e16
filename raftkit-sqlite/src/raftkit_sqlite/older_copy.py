"""Notices that an older copy was written over a database, as by ``cp kv.backup kv.db``. Everything here blocks.

SQLite lays the write-ahead log over whatever file it finds. The log has the row that says how far the store has come,
so the mix looks up to date, and each of its old rows has a valid checksum.

The lock file therefore has a *floor*: the progress at which the current write-ahead log began. SQLite restarts that
log, with new salts, only after it has synced all of it into the database. So the database alone is never below the
floor, whoever has run the checkpoint. A database that cannot be read alone proves nothing, because a checkpoint may be
running or may have been cut short.

A checkpoint overwrites the evidence, and SQLite runs one when it closes. So a finding is kept in the lock file too.
"""

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Protocol

from raftkit_core.errors import StorageCorrupt, rejoin_hint
from raftkit_core.util.durable_files import read_at
from raftkit_sqlite.database import connect_to_inspect
from raftkit_sqlite.lock import FileLock, Progress
from raftkit_sqlite.translate import corrupt
from raftkit_sqlite.wal import WalLength, has_commit, new_salts

CHECK_SECONDS = 0.1
"""Commits check the files at most this often. Two system calls in each would make a small batch a tenth slower."""

_JOURNAL_MODE_AT = 18
_WITHOUT_WAL = b"\1"
"""That byte of the header in a copy by ``VACUUM INTO``. It has moved the rows, so no write-ahead log fits it."""


class Store(Protocol):
    """What the watch needs of a session."""

    lock: FileLock
    node_id: str

    def progress(self, connection: sqlite3.Connection) -> Progress: ...
    def written_progress(self) -> Progress: ...
    def descriptor(self, path: Path) -> int: ...
    def is_replaced(self) -> bool: ...


class OlderCopyWatch:
    """``may_go_back``: a start accepts an older copy that is whole, because the node applies the rest again."""

    def __init__(self, store: Store, path: Path, wal: Path, *, subject: str, may_go_back: bool) -> None:
        self._store = store
        self._lock = store.lock
        self._path = path
        self._wal = wal
        self._subject = subject
        self._may_go_back = may_go_back
        self._is_watching = False
        self._salts: bytes | None = None
        """Those of the write-ahead log when they were read last; None if they could not be read at the start."""
        self._unchecked_from: Progress | None = None
        """The progress before the first commit since then, if there was one."""
        self._next_check_at = 0.0
        self._stamp: tuple[int, ...] = ()
        """The size and times of the database at the last look."""
        self.is_found = False

    def error(self, verb: str) -> StorageCorrupt:
        what = f"another program has put an older state into it, such as a backup under the newer {self._wal.name}"
        error = corrupt(self._path, subject=self._subject, verb=verb, what=what)
        error.hint = (
            f"{rejoin_hint(self._store.node_id)}. If you have kept both {self._path.name} and {self._wal.name} as the"
            f" node left them, you can instead put them back and delete {self._lock.path.name}"
        )
        return error

    def check_at_open(self) -> None:
        """Call this before SQLite opens the files. Raises: StorageCorrupt, OSError."""
        floor = self._lock.floor
        if floor is None:
            return
        if not floor.is_broken:
            # A copy of a running node may have a lock file that is newer than the other two.
            if not has_commit(self._wal) or WalLength.of(self._wal).salts == floor.ended_salts:
                return
            with self._path.open("rb") as file:
                if not self._is_below(floor.progress, file.fileno()):
                    return
        # If the write-ahead log does not lift it to the floor, it is a whole older state, as `.restore` leaves it.
        shown = self._read(lambda: connect_to_inspect(self._path))
        if shown is None or shown >= floor.progress:
            self._note_finding(floor.progress)
            raise self.error("open")

    def start(self) -> None:
        """Call this when the store is open for writing."""
        floor = self._lock.floor
        if floor is not None and floor.progress > self._store.written_progress():
            self._lock.forget_floor()
        with suppress(OSError):
            self._salts = new_salts(self._store.descriptor(self._wal), None) or b""
        self._stamp = self._read_stamp()
        self._is_watching = True

    def is_look_due(self) -> bool:
        """False if the last look found nothing, and the database file is unchanged. Any thread may call this."""
        return self.is_found or (self._is_watching and self._read_stamp() != self._stamp)

    def is_time_to_check(self) -> bool:
        return time.monotonic() >= self._next_check_at

    def note_commit(self) -> None:
        """Call this after each commit, before the session counts that in its progress."""
        if self._is_watching and self.is_time_to_check():
            self._next_check_at = time.monotonic() + CHECK_SECONDS
            self._follow_wal()
        elif self._unchecked_from is None and self._is_watching:
            self._unchecked_from = self._store.written_progress()

    def _follow_wal(self) -> None:
        """Raise the floor if SQLite has restarted the write-ahead log. Any unchecked commit may be in the new log."""
        progress = self._unchecked_from or self._store.written_progress()
        try:
            salts = new_salts(self._store.descriptor(self._wal), self._salts)
        except OSError:
            self._unchecked_from = progress
            return
        self._unchecked_from = None
        if salts is not None:
            if self._salts is not None:
                self._lock.expect_floor(progress, self._salts.hex())
            self._salts = salts

    def lower_floor(self) -> None:
        """Call this when the progress may have gone back, as when a tool cuts off committed entries."""
        progress = self._store.written_progress()
        floor = self._lock.floor
        if floor is not None and progress < floor.progress:
            self._lock.expect_floor(progress, floor.ended_salts)
        if self._unchecked_from is not None:
            self._unchecked_from = min(self._unchecked_from, progress)

    def note_own_checkpoint(self) -> None:
        """Spares the next write a look, which would also empty the cache."""
        if self._is_watching:
            self._stamp = self._read_stamp()

    def look(self, connection: sqlite3.Connection) -> None:
        """Set :attr:`is_found` if the open database is an older copy. It takes under a millisecond."""
        if not self._is_watching or self.is_found or self._store.is_replaced():
            return
        self._follow_wal()
        self._next_check_at = 0.0  # after a checkpoint, the next commit restarts the write-ahead log
        stamp = self._read_stamp()
        written = self._store.written_progress()
        floor = () if self._lock.floor is None else self._lock.floor.progress
        is_below = False
        with suppress(OSError):
            is_below = self._is_below(floor, self._store.descriptor(self._path))
        if is_below and not self._store.is_replaced():
            self._note_finding(floor or written)
        elif stamp != self._stamp:
            # After a checkpoint, SQLite reads the copied pages from the database, even before it restarts its log.
            with suppress(StorageCorrupt, sqlite3.Error):
                connection.execute("PRAGMA shrink_memory").fetchall()
                if self._store.progress(connection) < written:
                    self._note_finding(written)
        self._stamp = stamp

    def _note_finding(self, refused_from: Progress) -> None:
        self.is_found = True
        self._lock.note_broken_floor(refused_from if self._may_go_back else ())

    def _is_below(self, floor: Progress, descriptor: int) -> bool:
        """Raises: OSError."""
        if read_at(descriptor, 1, _JOURNAL_MODE_AT) == _WITHOUT_WAL:
            return True
        alone = self._read(self._connect_without_wal)
        return alone is not None and alone < floor

    def _connect_without_wal(self) -> sqlite3.Connection:
        # Unlike closing a plain file, closing this connection keeps the locks that SQLite holds in this process.
        connection = connect_to_inspect(self._path, with_wal=False)
        connection.execute("PRAGMA writable_schema=1").fetchall()  # also reads a file that is still being copied
        return connection

    def _read(self, connect: Callable[[], sqlite3.Connection]) -> Progress | None:
        with suppress(StorageCorrupt, sqlite3.Error), closing(connect()) as connection:
            return self._store.progress(connection)
        return None

    def _read_stamp(self) -> tuple[int, ...]:
        try:
            found = os.fstat(self._store.descriptor(self._path))
        except OSError:
            return ()
        return found.st_size, found.st_mtime_ns, found.st_ctime_ns
