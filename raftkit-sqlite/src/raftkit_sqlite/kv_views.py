"""Read connections to the state of ``sqlite-kv``, which never wait for a write.

A view is a connection with an open transaction, which SQLite keeps at the state of its start. Creating a view takes a
fraction of a millisecond and happens in the caller's thread, so that the view shows the state at the moment of the
call. All further reading is done in a separate thread.
"""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from raftkit_core.errors import StorageError
from raftkit_core.kv.format import encode_state
from raftkit_core.kv.rules import Cell
from raftkit_core.kv.store import run_now
from raftkit_core.kv.table import SNAPSHOT_SPANS, KvTable, Page, Span, item_of
from raftkit_core.util.loop_thread import LastingExecutor
from raftkit_sqlite.database import connect_to_inspect
from raftkit_sqlite.kv_counts import Count, RangeCounts
from raftkit_sqlite.kv_rows import Rows
from raftkit_sqlite.kv_session import table_of
from raftkit_sqlite.translate import translate

_BUSY_S = 0.1
_IDLE_CONNECTIONS = 10
"""Enough for the spare one and for the eight concurrent reads of a client's frame."""
_COUNT_ROWS = 20_000


class Readers:
    """A pool of read-only connections to one state machine file, and the thread in which they are used."""

    def __init__(self, path: Path, is_replaced: Callable[[], bool], *, inspects: bool = False) -> None:
        self.path = path
        self._is_replaced = is_replaced
        self._inspects = inspects
        self._idle: list[sqlite3.Connection] = []
        self._all: set[sqlite3.Connection] = set()
        self._thread = LastingExecutor(max_workers=1, thread_name_prefix="raftkit-sqlite-view")
        self.is_closing = self.is_closed = False

    def take(self) -> sqlite3.Connection:
        """Return a connection without a transaction. Raises: sqlite3.Error, StorageError once closed."""
        self.require_open()
        return self._idle.pop() if self._idle else self._open()

    def keep_spare(self) -> None:
        """Make sure that the next :meth:`take` leaves a connection for a snapshot. A deleted file can be read only
        through a connection that is open already, and may have the last copy of the state. Raises: sqlite3.Error."""
        while len(self._idle) < 2:
            self._idle.append(self._open())

    def _open(self) -> sqlite3.Connection:
        if self._is_replaced():  # the copy may lack writes, and so would a snapshot of it
            raise StorageError(f"a copy has replaced {self.path}", subject="state machine", verb="read")
        connection = connect_to_inspect(self.path.resolve()) if self._inspects else self._connect()
        self._all.add(connection)
        try:
            connection.execute("PRAGMA trusted_schema=0").fetchall()
            connection.execute("PRAGMA cell_size_check=1").fetchall()
            connection.execute("PRAGMA user_version").fetchall()  # the first read opens the write-ahead log
        except sqlite3.Error:
            self._discard(connection)
            raise
        return connection

    def _connect(self) -> sqlite3.Connection:
        uri = f"{self.path.resolve().as_uri()}?mode=ro"
        return sqlite3.connect(uri, uri=True, isolation_level=None, timeout=_BUSY_S, check_same_thread=False)

    def give_back(self, connection: sqlite3.Connection) -> None:
        """Return a connection and end its transaction. May be called in any thread, while the connection is not in
        use."""
        if self.is_closed:
            return
        try:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
        except sqlite3.Error:
            self._discard(connection)
            return
        if len(self._idle) < _IDLE_CONNECTIONS:
            self._idle.append(connection)
        else:
            self._discard(connection)

    def _discard(self, connection: sqlite3.Connection) -> None:
        self._all.discard(connection)
        connection.close()

    async def run[Result](self, work: Callable[[], Result]) -> Result:
        """Run ``work`` in the thread, after earlier work. It is completed even if the caller is cancelled."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def require_open(self) -> None:
        """Raises: StorageError."""
        if self.is_closed:
            raise StorageError(f"{self.path} is closed", subject="state machine", verb="read")

    async def close(self) -> None:
        """Close all connections, including those of open views, after the current work."""
        if self.is_closed:
            return
        self.is_closing = True
        try:
            await self.run(self._close_all)
        finally:
            self._thread.shutdown(wait=False)

    def _close_all(self) -> None:
        self.is_closed = True
        for connection in self._all:
            connection.close()
        self._all.clear()
        self._idle.clear()


class View(KvTable, AsyncIterator[bytes]):
    """A reader of the state as it was when this object was created. It reads rows for queries, and yields
    chunks in the snapshot format of ``kv/1``.

    Its connection is returned at the end of the stream, by ``aclose``, or when the view is garbage-collected.
    """

    def __init__(
        self, readers: Readers, generation: int, check: Callable[[sqlite3.Connection], object] | None = None
    ) -> None:
        self._readers = readers
        self.generation = generation
        self.counts: RangeCounts | None = None
        self.index = 0
        """The applied index that the view shows. It must be set if ``counts`` is."""
        self._unfinished = 0
        """Pieces of work that the thread may still be doing. One that was cancelled stays counted."""
        self._empty: Span | None = None
        """The span behind the last page, if that has no more rows. Ranges ask for it to find their end."""
        self._chunks: Generator[bytes] = _nothing()
        self._connection: sqlite3.Connection | None = None
        try:
            self._connection = readers.take()
            self._connection.execute("BEGIN")
            # A transaction begins at its first read, not at BEGIN.
            if check is None:
                self._connection.execute("SELECT 1 FROM meta LIMIT 1").fetchall()
            else:
                check(self._connection)
        except StorageError:
            self._release()
            raise
        except sqlite3.Error as error:
            self._release()
            raise translate(error, readers.path, subject="state machine", verb="read") from error
        self._chunks = _chunks_of(Rows(self._connection, readers.path, table_of(generation)))

    async def __anext__(self) -> bytes:
        chunk = await self._run(self._next)
        if chunk is None:
            raise StopAsyncIteration
        return chunk

    async def cells(self, keys: Sequence[bytes]) -> Sequence[Cell | None]:
        return await self._read_rows(lambda rows: rows.cells(keys))

    async def page(self, span: Span, limit: int, max_bytes: int) -> Page:
        if span == self._empty:
            return Page([], None)
        rows, rest = page = await self._read_rows(lambda rows: rows.page(span, limit, max_bytes))
        if rows and rest is None:
            self._empty = rows[-1][0] + b"\0", span[1]
        return page

    async def count_rows(self, span: Span) -> int:
        if self.counts is None:
            return await self._count(span)
        if (around := self.counts.take_around(span, self.index)) is None:
            rows = await self._count(span)
        else:
            left_out = (around.span[0], span[0]) if around.span[0] < span[0] else (span[1], around.span[1])
            rows = around.rows - await self._count(left_out)
        self.counts.remember(Count(span, rows, self.index))
        return rows

    async def _count(self, span: Span) -> int:
        """Count in steps, between which the thread serves other reads."""
        (start, end), total = span, 0
        while later := await self._read_rows(partial(Rows.key_from_start, span=(start, end), skipped=_COUNT_ROWS)):
            start = later
            total = total + _COUNT_ROWS
        return total + await self._read_rows(lambda rows: rows.count_rows((start, end)))

    async def key_from_end(self, span: Span, position: int) -> bytes | None:
        return await self._read_rows(lambda rows: rows.key_from_end(span, position))

    async def _read_rows[Result](self, read: Callable[[Rows], Coroutine[Any, Any, Result]]) -> Result:
        path = self._readers.path
        table = table_of(self.generation)
        return await self.read(lambda connection: run_now(read(Rows(connection, path, table))))

    async def read[Result](self, work: Callable[[sqlite3.Connection], Result]) -> Result:
        """Run ``work`` in the view's transaction, in the readers' thread. Raises: StorageError or a subclass."""
        return await self._run(lambda: self.read_now(work))

    def read_now[Result](self, work: Callable[[sqlite3.Connection], Result]) -> Result:
        """:meth:`read` in the caller's thread, for a single row while no other read is in progress."""
        return self._guarded(lambda: work(self._open_connection()))

    async def _run[Result](self, work: Callable[[], Result]) -> Result:
        self._unfinished += 1
        result = await self._readers.run(work)
        self._unfinished -= 1
        return result

    async def aclose(self) -> None:
        if not self._unfinished and not self._readers.is_closing:
            self._release()
        elif self._connection is not None and not self._readers.is_closed:
            await self._readers.run(self._release)

    def __del__(self) -> None:
        self._release()  # safe: work in the reader thread references the view, so no such work is running now

    def _release(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._chunks.close()  # an unfinished cursor would keep the transaction open
            self._readers.give_back(connection)

    # --- On the thread ----------------------------------------------------------------------------------------------

    def _next(self) -> bytes | None:
        chunk = self._guarded(lambda: next(self._chunks, None))
        if chunk is None:
            self._release()
        return chunk

    def _guarded[Result](self, work: Callable[[], Result]) -> Result:
        self._readers.require_open()
        try:
            return work()
        except sqlite3.Error as error:
            raise translate(error, self._readers.path, subject="state machine", verb="read") from error

    def _open_connection(self) -> sqlite3.Connection:
        if self._connection is None:
            raise StorageError("the view is closed", subject="state machine", verb="read")
        return self._connection


class ConfirmedView(View):
    """A view whose stream ends normally only if ``confirm``, which runs after the last chunk, raises nothing."""

    def __init__(
        self,
        readers: Readers,
        generation: int,
        check: Callable[[sqlite3.Connection], object],
        confirm: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(readers, generation, check)
        self._confirm = confirm

    async def __anext__(self) -> bytes:
        try:
            return await super().__anext__()
        except StopAsyncIteration:
            pass
        await self._confirm()
        raise StopAsyncIteration


# These generators are not methods of `View`. As methods they would form a reference cycle with the view, which would
# keep an abandoned view and its transaction open.


def _nothing() -> Generator[bytes]:
    yield from ()


def _chunks_of(rows: Rows) -> Generator[bytes]:
    yield from encode_state(item_of(row) for span in SNAPSHOT_SPANS for row in rows.stream(span))


__all__ = ["View"]
