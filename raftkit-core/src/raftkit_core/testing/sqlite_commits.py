"""Tells which commits of SQLite would survive a power loss.

SQLite syncs in C, where Python cannot see it. So this module follows the statements of each connection that
``sqlite3.connect`` makes, and applies SQLite's own rules (https://sqlite.org/pragma.html#pragma_synchronous): a commit
is durable with ``synchronous=FULL`` and a journal on the disk. Other commits are lost, until a durable commit, a
checkpoint or a sync of the file or its write-ahead log follows. A checkpoint syncs only if it copies something into the
database file, which a reader can prevent.
"""

import os
import re
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from raftkit_core.util.durable_files import read_at

_PRAGMA = re.compile(r"\s*pragma\s+(?:main\.)?(synchronous|journal_mode|wal_checkpoint)\b(?:\s*[=(]\W*(\w+))?")
_ENDS = re.compile(r"\s*(commit|end|release)\b")
_WRITES = re.compile(r"\s*(insert|update|delete|replace|create|drop|alter|pragma\s+user_version(?=\s*=))\b")
_JOURNALS = ("-wal", "-journal")


class _Database:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY)
        self.before_unsynced: dict[str, bytes] | None = None
        """The files as they were before the first commit that is not durable yet."""
        self.is_synced_at_close = False
        self.before_last_commit = b""
        """The database file as it was before the last commit that is not durable yet."""
        self.checkpoints_sync = False

    def files(self) -> dict[str, bytes]:
        """Return the database and its journal, by the suffix of their names."""
        found = {"": read_at(self.descriptor, os.fstat(self.descriptor).st_size, 0)}
        for suffix in _JOURNALS:
            try:
                found[suffix] = Path(f"{self.path}{suffix}").read_bytes()
            except FileNotFoundError:
                continue
        return found

    def wal_key(self) -> tuple[int, int] | None:
        """Return the device and inode of the write-ahead log, if there is one."""
        try:
            found = os.stat(f"{self.path}-wal")
        except FileNotFoundError:
            return None
        return found.st_dev, found.st_ino

    def durable_files(self) -> dict[str, bytes]:
        now = self.files()
        is_closed = self.is_synced_at_close and "-wal" not in now
        is_copied = self.checkpoints_sync and "-wal" in now and now[""] != self.before_last_commit
        return now if self.before_unsynced is None or is_closed or is_copied else self.before_unsynced


class SqliteCommits:
    """Watches the databases below ``folder``. It calls ``between`` before each statement outside of a transaction, and
    ``named`` with each database whose name SQLite makes durable."""

    def __init__(self, folder: Path, between: Callable[[], None], named: Callable[[Path], None]) -> None:
        self._folder = folder.resolve()
        self._between = between
        self._named = named
        self._databases: dict[tuple[int, int], _Database] = {}
        self._connect = sqlite3.connect

    def start(self) -> None:
        vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = self._watched_connect

    def stop(self) -> None:
        vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = self._connect
        while self._databases:
            os.close(self._databases.popitem()[1].descriptor)

    def synced(self, key: tuple[int, int]) -> None:
        """Note that Python has synced the file with this device and inode."""
        for own_key, database in self._databases.items():
            if key in (own_key, database.wal_key()):
                database.before_unsynced = None

    def durable_files(self, path: Path, key: tuple[int, int]) -> dict[Path, bytes] | None:
        """Return what a power loss leaves of the file ``path`` and its journal; None if it is not SQLite's."""
        if key in self._databases:
            return {Path(f"{path}{end}"): data for end, data in self._databases[key].durable_files().items()}
        name, _, suffix = str(path.resolve()).rpartition("-")
        is_journal = f"-{suffix}" in (*_JOURNALS, "-shm")
        return {} if is_journal and any(str(each.path) == name for each in self._databases.values()) else None

    def _watched_connect(self, database: Any, *arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = self._connect(database, *arguments, **options)
        name = os.fsdecode(database)
        path = Path(unquote(urlsplit(name).path) if name.startswith("file:") else name).resolve()
        if path.is_relative_to(self._folder) and path.is_file():
            key = (path.stat().st_dev, path.stat().st_ino)
            if key not in self._databases:
                self._databases[key] = _Database(path)
            self._databases[key].path = path
            connection.set_trace_callback(self._tracer(connection, key))
        return connection

    def _tracer(self, connection: sqlite3.Connection, key: tuple[int, int]) -> Callable[[str], None]:
        settings = {"synchronous": "full", "journal_mode": "delete"}
        has_written = False

        def before(statement: str) -> None:
            nonlocal has_written
            database = self._databases.get(key)
            text = statement[:100].lower()
            if database is None:
                return
            if not connection.in_transaction:
                self._between()
            has_written = bool(_WRITES.match(text)) or (has_written and connection.in_transaction)
            syncs = settings["synchronous"] not in ("0", "off", "no", "false")
            if pragma := _PRAGMA.match(text):
                if pragma[1] == "wal_checkpoint" and syncs:
                    database.checkpoints_sync = True
                    if database.wal_key() is None:
                        database.before_unsynced = None
                elif pragma[2]:
                    settings[pragma[1]] = pragma[2]
            elif has_written and (_ENDS.match(text) or not connection.in_transaction):
                is_safe = syncs and settings["journal_mode"] not in ("off", "memory")
                if is_safe:
                    self._named(database.path)
                is_durable = is_safe and settings["synchronous"] not in ("1", "normal")
                database.before_unsynced = None if is_durable else database.durable_files()
                database.before_last_commit = b"" if is_durable else database.files()[""]
                database.is_synced_at_close = database.checkpoints_sync = is_safe

        return before
