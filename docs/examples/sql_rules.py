"""What replicated SQL may do, so that every node comes to the same rows. ``sql_machine.py`` makes it durable.

These rules prevent accidents, not attacks: trust whoever may write. All nodes need the same version of SQLite.

A command is refused if it uses:

- ``random()``, dates, ``CURRENT_TIMESTAMP`` or ``last_insert_rowid()``, even as a column's default. Pass values
  instead, or use ``cluster_time_ms()`` and ``RETURNING``. Queries may use all functions.
- ``BEGIN``, ``COMMIT``, ``SAVEPOINT``, ``ATTACH``, ``PRAGMA``, ``ANALYZE``, temporary or virtual tables, or the state
  machine's own tables.
- ``OR ROLLBACK`` or ``RAISE(ROLLBACK)`` to undo the whole batch. The batch's earlier commands then run again each
  time, so prefer ``ABORT``.
- the largest rowid or ``AUTOINCREMENT``, because SQLite goes on with random rowids, or reports a full disk.
- recursion. Commands have no timeout, which would end them on some nodes only, so a slow one delays all writes.

Queries end after 5 seconds, and a result may have 512 KiB. Foreign keys are not enforced, because a deferred one would
fail the whole batch. Rowids and the order of triggers are state that a plain dump loses, so snapshots keep both.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import msgspec

from raftkit_core.errors import CommandRejected

Value = int | float | str | bytes | None

PRIVATE = ("raft_state", "raft_records")
"""The tables of the state machine itself."""
RESULT_BYTES_MAX = 512 * 1024
ROWID_MAX = 2**63 - 1


class Statement(msgspec.Struct, frozen=True):
    """One SQL statement, with a value for each ``?``."""

    sql: str
    values: list[Any] = []


class Execute(msgspec.Struct, frozen=True, tag="execute"):
    """The command: run all statements or none. Its result is an :class:`Outcome` for each."""

    statements: list[Statement]


class Select(Statement, frozen=True, tag="select"):
    """The query: a statement that only reads. Its result is an :class:`Outcome`."""


class Outcome(msgspec.Struct, frozen=True):
    """The rows that a statement has returned, and the number of rows that it has changed."""

    rows: list[list[Any]]
    changed: int


class Rules:
    """Runs the statements of clients on one connection, which must not cache statements: SQLite asks the authorizer
    only when it compiles one."""

    def __init__(self, db: sqlite3.Connection, *, is_replicated: bool) -> None:
        self.time_ms = 0
        self._db = db
        self._is_replicated = is_replicated
        self._first: tuple[int, str | None] | None = None
        """The first thing that the current statement has asked for. It tells what kind of statement that is."""
        self._reason: str | None = None
        self._is_authorizing = False
        if is_replicated:
            db.create_function("cluster_time_ms", 0, lambda: self.time_ms)
            # Replace these functions instead of denying them: the authorizer does not see a column's DEFAULT.
            for name in _unsafe_functions(db):
                db.create_function(name, -1, self._forbidden(name))

    def run(self, statement: Statement) -> Outcome:
        """Raises: CommandRejected if the statement is at fault; sqlite3.Error if the disk is."""
        outcome = self.run_unchecked(statement)
        if self._is_replicated:
            _check_rowids(self._db)
        return outcome

    def run_unchecked(self, statement: Statement) -> Outcome:
        """Leaves out the costly check of rowids, which a repeated statement has already passed."""
        self._first = self._reason = None
        changes = self._db.total_changes
        self._db.set_authorizer(self._authorize)
        limit = self._db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, RESULT_BYTES_MAX)
        try:
            with closing(self._db.execute(statement.sql, statement.values)) as cursor:
                rows = list(_limited(cursor))
        except (sqlite3.Error, OverflowError, ValueError) as error:
            if self._is_authorizing:  # the driver reports any error of the authorizer as a refusal
                raise MemoryError("this node could not check the statement") from error
            # An error without a code comes from Python's driver, such as for a wrong number of values.
            if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF not in _FAULTS_OF_SQL:
                raise
            raise CommandRejected(self._reason or str(error)) from None
        finally:
            self._db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, limit)
            self._db.set_authorizer(None)
        return Outcome(rows, self._db.total_changes - changes)

    def _forbidden(self, name: str) -> Callable[..., None]:
        def call(*_: object) -> None:
            self._reason = f"{name}() may differ between nodes: pass its value, or use cluster_time_ms()"
            raise ValueError(self._reason)

        return call

    def _authorize(self, action: int, one: str | None, two: str | None, database: str | None, _: str | None) -> int:
        was_interrupted, self._is_authorizing = self._is_authorizing, True
        self._first = self._first or (action, one)
        if reason := self._objection(action, (one or "").lower(), (two or "").lower(), database):
            self._reason = self._reason or reason
        self._is_authorizing = was_interrupted
        return sqlite3.SQLITE_DENY if reason else sqlite3.SQLITE_OK

    def _objection(self, action: int, one: str, two: str, database: str | None) -> str | None:
        if one in PRIVATE or (two in PRIVATE and action != sqlite3.SQLITE_READ):
            return "the tables of the state machine are private"
        if not self._is_replicated:  # the connection of a query cannot write
            return None if action in _READING else "a query may only read"
        assert self._first is not None
        if self._first[0] == sqlite3.SQLITE_ALTER_TABLE or self._first == (sqlite3.SQLITE_DELETE, "sqlite_master"):
            # ALTER and DROP read and rewrite SQLite's own tables.
            return None
        if action == sqlite3.SQLITE_RECURSIVE:
            return "a recursive statement might never end, on all nodes at once"
        if action not in _REPLICATED or database not in (None, "main"):
            return "only the rows, tables, indexes, views and triggers of the main database can be changed"
        if action == sqlite3.SQLITE_CREATE_TABLE and one == "sqlite_sequence":
            return "write INTEGER PRIMARY KEY without AUTOINCREMENT"
        if action == sqlite3.SQLITE_READ and one.startswith(("sqlite_", "pragma_", "dbstat")) and two != "rowid":
            return f"{one} differs between nodes: read it in a query"
        return None


_FAULTS_OF_SQL = {
    *(sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_AUTH),
    *(sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_RANGE, sqlite3.SQLITE_SCHEMA, sqlite3.SQLITE_INTERRUPT),
}
_READING = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
_REPLICATED = {
    *(*_READING, sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE, sqlite3.SQLITE_REINDEX),
    *(sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_CREATE_INDEX, sqlite3.SQLITE_CREATE_VIEW),
    *(sqlite3.SQLITE_CREATE_TRIGGER, sqlite3.SQLITE_DROP_TABLE, sqlite3.SQLITE_DROP_INDEX),
    *(sqlite3.SQLITE_DROP_VIEW, sqlite3.SQLITE_DROP_TRIGGER),
}
"""Everything else is refused: BEGIN, COMMIT, SAVEPOINT, ATTACH, PRAGMA, ANALYZE, temporary and virtual tables."""


def _unsafe_functions(db: sqlite3.Connection) -> set[str]:
    """The scalar functions that SQLite does not mark as deterministic, and those of dates, which accept 'now'."""
    unmarked = "SELECT name FROM pragma_function_list WHERE builtin AND type = 's' AND NOT flags & 0x800"
    dates = {"date", "time", "datetime", "julianday", "strftime", "unixepoch", "timediff"}
    return {name for (name,) in db.execute(unmarked)} | dates


def _limited(cursor: sqlite3.Cursor) -> Iterator[list[Value]]:
    size = 0
    for row in cursor:
        size += len(msgspec.msgpack.encode(row))
        if size > RESULT_BYTES_MAX:
            raise CommandRejected(f"the result is larger than {RESULT_BYTES_MAX} bytes: add a LIMIT")
        yield list(row)


def _check_rowids(db: sqlite3.Connection) -> None:
    """After the largest rowid, SQLite chooses new ones at random."""
    for table in _tables(db):
        if _primary_key(db, table) == ["_rowid_"]:
            if "_rowid_" in map(str.lower, _columns(db, table)):
                raise CommandRejected("a column cannot be named _rowid_")
            if db.execute(f"SELECT 1 FROM {_quoted(table)} WHERE _rowid_ = {ROWID_MAX}").fetchall():
                raise CommandRejected(f"the rowids of {table} are used up")


# --- Snapshots: the statements that build the database again ----------------------------------------------------------

Row = tuple[str, list[Any]]


def dump(db: sqlite3.Connection) -> Iterator[Row]:
    """Rowids are kept, because they decide the order of rows and the next id. Triggers come last, so that loading does
    not fire them, and in the order of their creation, which decides the order in which they fire."""
    for table, definition in _tables(db).items():
        yield definition, []
        key = _primary_key(db, table)
        columns = ", ".join(map(_quoted, dict.fromkeys([*key, *_columns(db, table)])))
        cursor = db.execute(f"SELECT {columns} FROM {_quoted(table)} ORDER BY {', '.join(map(_quoted, key))}")
        db.text_factory = bytearray  # SQL can make text that is not UTF-8
        for row in cursor:
            marks = ", ".join("CAST(? AS TEXT)" if isinstance(value, bytearray) else "?" for value in row)
            yield f"INSERT INTO {_quoted(table)} ({columns}) VALUES ({marks})", list(row)
        db.text_factory = str
    for (definition,) in db.execute(
        "SELECT sql FROM sqlite_master WHERE type != 'table' AND sql NOT NULL ORDER BY rowid"
    ):
        yield definition, []


def clear(db: sqlite3.Connection) -> None:
    for (view,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'view'").fetchall():
        db.execute(f"DROP VIEW {_quoted(view)}")
    for table in _tables(db):
        db.execute(f"DROP TABLE {_quoted(table)}")


def load(db: sqlite3.Connection, rows: list[Row]) -> None:
    db.execute("PRAGMA ignore_check_constraints = ON")  # a CHECK may depend on the time
    for sql, values in rows:
        db.execute(sql, values)
    db.execute("PRAGMA ignore_check_constraints = OFF")


def _tables(db: sqlite3.Connection) -> dict[str, str]:
    """The definition of each table of the clients, by its name."""
    return dict(
        db.execute(
            "SELECT name, sql FROM sqlite_master WHERE type = 'table' AND name NOT IN (?, ?) ORDER BY 1", PRIVATE
        )
    )


def _columns(db: sqlite3.Connection, table: str) -> list[str]:
    """The columns that are not generated."""
    return [row[1] for row in db.execute(f"PRAGMA table_info({_quoted(table)})")]


def _primary_key(db: sqlite3.Connection, table: str) -> list[str]:
    """The columns by which a table is stored. Only a table WITHOUT ROWID is an index itself."""
    return [row[2] for row in db.execute(f"PRAGMA index_info({_quoted(table)})")] or ["_rowid_"]


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
