"""Makes one statement of ``sqlite3`` fail as on a bad disk, so that a case can try each of them in turn."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

ERRORS = {
    "SQLITE_FULL": (sqlite3.OperationalError, "database or disk is full"),
    "SQLITE_IOERR": (sqlite3.OperationalError, "disk I/O error"),
    "SQLITE_BUSY": (sqlite3.OperationalError, "database is locked"),
    "SQLITE_CORRUPT": (sqlite3.DatabaseError, "database disk image is malformed"),
}


class Statements:
    """Counts the statements after :meth:`fail`."""

    def __init__(self) -> None:
        self.failed: str | None = None
        """The statement that has failed."""
        self._left = -1
        self._name = ""

    def fail(self, number: int, name: str = "") -> None:
        """Fail the statement with this ``number``, or none if it is negative. ``name`` is a key of ``ERRORS``."""
        self._left, self._name = number, name

    def before(self, statement: str) -> None:
        self._left -= 1
        if self._left == -1:
            self.failed, (kind, text) = statement, ERRORS[self._name]
            error = kind(text)
            error.sqlite_errorname, error.sqlite_errorcode = self._name, getattr(sqlite3, self._name)
            raise error


@contextmanager
def failing_statements() -> Iterator[Statements]:
    """Watch the connections that ``sqlite3.connect`` makes in the block."""
    statements = Statements()
    connect = sqlite3.connect

    class Failing(sqlite3.Connection):
        def execute(self, sql: str, *more: Any) -> sqlite3.Cursor:
            statements.before(sql)
            return super().execute(sql, *more)

        def executemany(self, sql: str, *more: Any) -> sqlite3.Cursor:
            statements.before(sql)
            return super().executemany(sql, *more)

        def commit(self) -> None:
            statements.before("COMMIT")
            super().commit()

    def watched(*arguments: Any, factory: Any = sqlite3.Connection, **options: Any) -> Any:
        bases = (Failing,) if factory is sqlite3.Connection else (factory, Failing)
        return connect(*arguments, factory=type("Connection", bases, {}), **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", watched)
        yield statements
