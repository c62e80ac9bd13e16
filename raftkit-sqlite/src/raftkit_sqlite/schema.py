"""Creates and checks database files: application ids, settings, and the tables of a log.

A store is created under another name and renamed when it is complete, so a crash leaves no partial store.
"""

import os
import sqlite3
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from raftkit_core.errors import IdentityError, StorageError
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import Vote
from raftkit_core.util.durable_files import open_file, sync_folder
from raftkit_sqlite.options import SqliteOptions
from raftkit_sqlite.records import meta_checksum, place
from raftkit_sqlite.translate import corrupt
from raftkit_sqlite.wal import KEPT_BYTES

SCRATCH_SUFFIX = ".new"

SQLITE_MIN = (3, 37)
"""Needed for STRICT tables."""
DATABASE_MAGIC = b"SQLite format 3\0"
SYNCHRONOUS = {"full": 2, "relaxed": 1}

META_TABLE = """CREATE TABLE meta (
        k TEXT PRIMARY KEY, v BLOB NOT NULL, crc INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID"""

_LOG_TABLES = (
    META_TABLE,
    """CREATE TABLE log (
        idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, leader TEXT NOT NULL, time_ms INTEGER NOT NULL,
        kind INTEGER NOT NULL, payload BLOB NOT NULL, crc INTEGER NOT NULL
    ) STRICT""",
)


class FileForm(msgspec.Struct, frozen=True):
    """A kind of database file. ``application_id`` identifies it to other programs, ``format`` is the
    PRAGMA user_version of a new file."""

    application_id: int
    format: int
    tables: tuple[str, ...]
    example: str
    """An example URL for such a file."""
    newest_format: int = 1
    """The highest format that this version reads. A file moves on to it only when its content requires that."""


LOG = FileForm(0x72667431, 1, _LOG_TABLES, "sqlite:n1.db")
"""The form of a log file. Its application id is "rft1" in ASCII."""

PLACEHOLDER_FORMAT = 1000
"""The format of the file that a segment log puts in the place of the default database, so that no release opens it."""

_APPLICATION_IDS = {0x72667431: "a raftkit log", 0x72666B31: "the state of a raftkit sqlite-kv machine"}


class StoreRecord(msgspec.Struct, frozen=True):
    """``meta`` row ``store``: the node that the file belongs to. ``identity`` is None until the node has saved one."""

    node_id: NodeId
    group: str
    identity: StoreIdentity | None = None


class Bounds(msgspec.Struct, frozen=True, array_like=True):
    """``meta`` row ``bounds``. The last log id is saved so that missing entries at the end are detected."""

    committed: LogId | None = None
    purged: LogId | None = None
    last: LogId | None = None


STORE_ROW, VOTE_ROW, BOUNDS_ROW = "store", "vote", "bounds"
store_decoder = msgspec.msgpack.Decoder(StoreRecord)
vote_decoder = msgspec.msgpack.Decoder(Vote | None)
bounds_decoder = msgspec.msgpack.Decoder(Bounds)
encode = msgspec.msgpack.Encoder().encode


def check_sqlite() -> None:
    """Raises: StorageError if the SQLite library is older than :data:`SQLITE_MIN`."""
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        needed = ".".join(map(str, SQLITE_MIN))
        raise StorageError(
            f"this Python uses SQLite {sqlite3.sqlite_version}; raftkit-sqlite needs {needed} or newer",
            verb="open",
            hint="upgrade the system's SQLite, or use a Python that includes its own: uv python install",
        )


def check_header(path: Path, form: FileForm = LOG) -> bool:
    """Whether ``path`` is a store, from its first bytes alone, without opening it in SQLite.

    Raises: IdentityError (of another program or a newer raftkit), StorageCorrupt, StorageError.
    """
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except FileNotFoundError:
        header = b""
    except OSError as error:
        raise StorageError(
            f"cannot read {path}: {error.strerror or error}", verb="open", hint=f"check what {path} is and who owns it"
        ) from error
    if not header:
        wal = path.with_name(path.name + "-wal")
        if wal.exists() and wal.stat().st_size:
            raise corrupt(
                path, subject="store", verb="open", what=f"{wal.name} exists, but the database itself does not"
            )
        return False
    if len(header) < 100 or not header.startswith(DATABASE_MAGIC):
        raise corrupt(path, subject="store", verb="open", what="it is not a SQLite database, or its header is damaged")
    application_id = int.from_bytes(header[68:72], "big")
    if application_id != form.application_id:
        other = f"is a SQLite database of another program (application id {application_id:#x})"
        if application_id in _APPLICATION_IDS:
            other = f"holds {_APPLICATION_IDS[application_id]}"
        raise IdentityError(f"{path} {other}", hint=f"give the node its own file, for example {form.example}")
    check_format(path, int.from_bytes(header[60:64], "big"), form)
    return True


def check_format(path: Path, found: int, form: FileForm = LOG) -> None:
    """Raises: IdentityError for a format this version does not know."""
    if found == PLACEHOLDER_FORMAT:
        raise IdentityError(
            f"{path} is no database: it says that the node of this folder keeps its log in segments",
            hint="start the node with the storage segments:log; raftkit storage migrate moves it to SQLite",
            reason="placeholder",
        )
    if found > form.newest_format:
        raise IdentityError(
            f"{path} has format {found}, this raftkit-sqlite knows up to {form.newest_format}: "
            "a newer version wrote it",
            hint="install the version of raftkit that wrote it, or a newer one",
        )
    if found < 1:
        raise corrupt(path, subject="store", verb="open", what=f"format {found} does not exist")


def meta_rows(node_id: NodeId, group: str) -> list[tuple[str, bytes, int]]:
    """The ``meta`` rows of an empty store. All rows exist from the start, so a missing row means that the file is
    damaged."""
    rows = {STORE_ROW: encode(StoreRecord(node_id, group)), VOTE_ROW: encode(None), BOUNDS_ROW: encode(Bounds())}
    start = place(node_id, group)
    # The checksum of the `store` row cannot depend on the owning node, because the owner is read from that row.
    return [(key, value, meta_checksum(key, value, 0 if key == STORE_ROW else start)) for key, value in rows.items()]


def create(path: Path, form: FileForm, meta: Sequence[tuple[str, bytes, int]]) -> None:
    """Create an empty store, completely or not at all. The caller has the lock."""
    scratch = path.with_name(path.name + SCRATCH_SUFFIX)
    for leftover in (scratch, *(scratch.with_name(scratch.name + end) for end in ("-wal", "-journal"))):
        leftover.unlink(missing_ok=True)
    os.close(open_file(scratch, os.O_RDWR | os.O_CREAT | os.O_EXCL))  # SQLite gives the -wal file the same mode
    connection = sqlite3.connect(scratch, isolation_level=None)
    try:
        for pragma in (
            "locking_mode=EXCLUSIVE",
            "page_size=4096",
            "auto_vacuum=INCREMENTAL",
            "synchronous=EXTRA",
            "fullfsync=1",
        ):
            connection.execute(f"PRAGMA {pragma}").fetchall()
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(f"PRAGMA application_id={form.application_id}")
        connection.execute(f"PRAGMA user_version={form.format}")
        for statement in form.tables:
            connection.execute(statement)
        connection.executemany("INSERT INTO meta VALUES (?, ?, ?)", meta)
        connection.execute("COMMIT")
        connection.execute("PRAGMA journal_mode=WAL").fetchall()
    finally:
        connection.close()
    scratch.replace(path)
    sync_folder(path.parent)


def log_settings(options: SqliteOptions) -> dict[str, str | int]:
    return {
        "locking_mode": "exclusive",  # then WAL needs no shared memory, and another opener is refused
        "synchronous": SYNCHRONOUS[options.durability],
        "wal_autocheckpoint": options.wal_autocheckpoint,
        "busy_timeout": 0,
        "secure_delete": 0,  # some builds, such as Debian's, would overwrite every purged page with zeros
    }


def configure(connection: sqlite3.Connection, path: Path, settings: Mapping[str, str | int]) -> None:
    """Apply ``settings`` and the common ones, and read them back, because SQLite ignores some silently.

    Raises: StorageError.
    """
    wanted: dict[str, str | int] = {
        **settings,  # these come first, because locking_mode must be set before journal_mode
        "journal_mode": "wal",
        "fullfsync": 1,  # on macOS fsync alone leaves data in the drive's cache
        "checkpoint_fullfsync": 1,
        "temp_store": 2,
        "trusted_schema": 0,
        "cell_size_check": 1,
        "journal_size_limit": KEPT_BYTES,
    }
    for name, value in wanted.items():
        connection.execute(f"PRAGMA {name}={value}").fetchall()
        (found,) = connection.execute(f"PRAGMA {name}").fetchone()
        if found != value:
            raise StorageError(
                f"{path}: SQLite keeps {name}={found} instead of {value}",
                verb="open",
                hint="a file system without locks or shared memory (NFS, SMB) cannot hold a log: use a local disk",
            )
