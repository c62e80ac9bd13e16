"""Reads and writes the rows of ``sqlite-kv``, and detects damage to them. Everything here blocks.

``raftkit_core.kv.table`` says what the rows mean.
"""

import sqlite3
import struct
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from zlib import crc32

from raftkit_core.kv.rules import Cell
from raftkit_core.kv.table import CELLS_BYTES, KvTable, Page, Span, TableRow
from raftkit_sqlite.translate import corrupt

_SUBJECT = "state machine"
_ROW_HEAD = struct.Struct(">QI")
_KEYS_AT_ONCE = 64
"""Number of keys that one statement looks up."""
_SMALL_BYTES = 64 * 1024
"""Larger values are read one at a time, so that a read can stop at its limit."""

_BESIDE = "SELECT i.key, r.key FROM {{table}} i LEFT JOIN {{table}} r ON r.rowid = i.rowid WHERE i.key {}"
_NEIGHBOURS = (
    f"SELECT 1, * FROM ({_BESIDE.format('>= ?1 ORDER BY i.key LIMIT 1')}) UNION ALL "
    f"SELECT 0, * FROM ({_BESIDE.format('< ?1 ORDER BY i.key DESC LIMIT 1')})"
)
"""A query for the nearest keys after and before a given key. It reads each of them twice, from the index and from the
table row, so that the two copies can be compared."""


class Rows(KvTable):
    """The table ``table``, as the transaction of ``connection`` sees it. No method ever suspends, so a thread can run
    them with ``run_now``. All raise StorageCorrupt and sqlite3.Error."""

    def __init__(self, connection: sqlite3.Connection, path: Path, table: str) -> None:
        self._connection = connection
        self._path = path
        self._table = table

    def cell(self, key: bytes) -> Cell | None:
        select = f"SELECT value, revision, crc FROM {self._table} WHERE key = ?"
        # Fetch all rows: outside a transaction, the statement's own one ends with the last row.
        for value, revision, crc in self._connection.execute(select, (key,)).fetchall():
            check_row(self._path, key, value, revision, crc)
            return value, revision
        self._check_around(key)
        return None

    async def cells(self, keys: Sequence[bytes]) -> Sequence[Cell | None]:
        found: list[Cell | None] = []
        size_bytes = 0
        while part := keys[len(found) : len(found) + _KEYS_AT_ONCE]:
            where = f"WHERE key IN ({','.join('?' * len(part))}) AND length(value) <= {_SMALL_BYTES}"
            small = {key: (value, revision) for key, value, revision in self._select(where, part)}
            for key in part:
                found.append(cell := small.get(key) or self.cell(key))
                size_bytes += len(cell[0]) if cell else 0
                if size_bytes >= CELLS_BYTES:
                    return found
        return found

    async def page(self, span: Span, limit: int, max_bytes: int) -> Page:
        rows: list[TableRow] = []
        rest = None
        with closing(self._select("WHERE key >= ? AND key < ? ORDER BY key LIMIT ?", (*span, limit))) as selected:
            for row in selected:
                rows.append(row)
                max_bytes -= len(row[0]) + len(row[1])
                if len(rows) >= limit or max_bytes <= 0:
                    rest = row[0] + b"\0"
                    break
        # A damaged key in the index could have made the search start at the wrong key or end too early.
        self._check_around(span[0], *(key + b"\0" for key, _, _ in rows[-1:]))
        return Page(rows, rest)

    async def count_rows(self, span: Span) -> int:
        self._check_around(*span)
        select = f"SELECT count(*) FROM {self._table} WHERE key >= ? AND key < ?"
        return int(self._connection.execute(select, span).fetchall()[0][0])

    async def key_from_start(self, span: Span, skipped: int) -> bytes | None:
        """Return the key of ``span`` that follows its first ``skipped`` keys; None if there is none."""
        return self._key_at(span, "ASC", skipped)

    async def key_from_end(self, span: Span, position: int) -> bytes | None:
        return self._key_at(span, "DESC", position - 1)

    def _key_at(self, span: Span, order: str, offset: int) -> bytes | None:
        self._check_around(*span)
        select = f"SELECT key FROM {self._table} WHERE key >= ? AND key < ? ORDER BY key {order} LIMIT 1 OFFSET ?"
        for (key,) in self._connection.execute(select, (*span, offset)).fetchall():
            if type(key) is not bytes or not span[0] <= key < span[1]:
                raise corrupt(self._path, subject=_SUBJECT, verb="read", what=f"its index is damaged at {key!r}")
            return key
        return None

    async def keys_in(self, spans: Sequence[Span]) -> Sequence[Sequence[bytes]]:
        # The index is not checked here, because the caller knows how many keys there must be.
        return [[row[0] for row in self._select("WHERE key >= ? AND key < ?", span)] for span in spans]

    def stream(self, span: Span) -> Iterator[TableRow]:
        """Yield all rows of ``span``."""
        start, end = span
        self._check_around(start)
        # Stop only at a verified key. SQLite would also stop at a damaged one.
        with closing(self._select("WHERE key >= ? ORDER BY key", (start,))) as selected:
            for row in selected:
                if row[0] >= end:
                    return
                yield row

    def store(self, rows: Iterable[TableRow]) -> None:
        """Add or replace ``rows``."""
        self._connection.executemany(
            f"INSERT INTO {self._table} VALUES (?, ?, ?, ?) ON CONFLICT (key) DO UPDATE "
            "SET value = excluded.value, revision = excluded.revision, crc = excluded.crc",
            [(key, value, revision, row_checksum(key, value, revision)) for key, value, revision in rows],
        )

    def remove(self, keys: Sequence[bytes]) -> None:
        for at in range(0, len(keys), _KEYS_AT_ONCE):
            part = keys[at : at + _KEYS_AT_ONCE]
            self._connection.execute(f"DELETE FROM {self._table} WHERE key IN ({','.join('?' * len(part))})", part)

    def _select(self, rest: str, parameters: Sequence[bytes | int]) -> Generator[TableRow]:
        """Yield verified rows. Close the generator if you stop early, or its cursor keeps the transaction open."""
        select = f"SELECT key, value, revision, crc FROM {self._table} {rest}"
        for key, value, revision, crc in self._connection.execute(select, parameters):
            check_row(self._path, key, value, revision, crc)
            yield key, value, revision

    def _check_around(self, *keys: bytes) -> None:
        for key in keys:
            check_neighbours(self._connection, self._path, self._table, key)


def row_checksum(key: bytes, value: bytes, revision: int) -> int:
    return crc32(value, crc32(key, crc32(_ROW_HEAD.pack(revision, len(key)))))


def check_row(path: Path, key: bytes, value: bytes, revision: int, crc: int) -> None:
    """Verify the checksum of a key's row. Raises: StorageCorrupt."""
    try:
        is_right = row_checksum(key, value, revision) == crc
    except TypeError, struct.error:  # damage may also change the type of a value
        is_right = False
    if not is_right:
        raise corrupt(path, subject=_SUBJECT, verb="read", what=f"the row of key {key!r} has another checksum")


def check_neighbours(connection: sqlite3.Connection, path: Path, table: str, key: bytes) -> None:
    """Check the index around ``key``.

    If a key in the index is damaged, searches for that key and for some other keys find nothing. Every such search ends
    next to the damaged key. The damage is detected there, because that key differs from the key in its table row, or is
    out of order.

    Raises: StorageCorrupt, sqlite3.Error.
    """
    found = connection.execute(_NEIGHBOURS.format(table=table), (key,)).fetchall()
    is_right = all(
        type(indexed) is bytes and indexed == stored and (indexed < key) != is_after
        for is_after, indexed, stored in found
    )
    if is_right and not any(not is_after for is_after, _, _ in found):
        # The query found no smaller key. Either there is none, or SQLite stopped at a damaged key that now reads as
        # NULL. To distinguish the two cases, check that the table's first key is not smaller than `key`.
        first = connection.execute(f"SELECT key FROM {table} ORDER BY key LIMIT 1").fetchone()
        is_right = first is None or (type(first[0]) is bytes and first[0] >= key)
    if not is_right:
        raise corrupt(path, subject=_SUBJECT, verb="read", what=f"its index is damaged near the key {key!r}")
