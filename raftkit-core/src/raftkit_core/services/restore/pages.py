"""Estimates the room that ``sqlite-kv`` needs for the rows of a backup."""

from collections.abc import Iterable

from raftkit_core.kv.table import TableRow

# The sizes of https://sqlite.org/fileformat.html#b_tree_pages, for pages of 4 KiB.
_PAGE_BYTES = 4096
_LEAF_BYTES = 4088
_OVERFLOW_BYTES = 4092
_LEAST_INLINE_BYTES = 489
_TABLE_INLINE_BYTES = 4061
_INDEX_INLINE_BYTES = 1002
_RECORD_BYTES = 24
"""The most for a row's header, revision and checksum."""
_CELL_BYTES = 16
"""The most for a cell's pointer, length, row id and link to its overflow pages."""
_WAL_BYTES = 40 * 1024 * 1024
"""The length at which the write-ahead log is checkpointed by default, and one more transaction."""


class Pages:
    """Counts rows in the order in which they are loaded."""

    def __init__(self) -> None:
        self._pages = 0
        self._leaf_left_bytes = 0
        self._index_bytes = 0

    def add(self, rows: Iterable[TableRow]) -> None:
        for key, value, _ in rows:
            cell_bytes = self._cell(len(key) + len(value), _TABLE_INLINE_BYTES)
            if cell_bytes > self._leaf_left_bytes:  # the rest of that page is wasted
                self._pages += 1
                self._leaf_left_bytes = _LEAF_BYTES
            self._leaf_left_bytes -= cell_bytes
            self._index_bytes += self._cell(len(key), _INDEX_INLINE_BYTES)

    def _cell(self, size_bytes: int, most_bytes: int) -> int:
        """Count the overflow pages of a row, and return the bytes that it takes of its leaf."""
        size_bytes += _RECORD_BYTES
        if size_bytes > most_bytes:
            pages, rest_bytes = divmod(size_bytes - _LEAST_INLINE_BYTES, _OVERFLOW_BYTES)
            fits = _LEAST_INLINE_BYTES + rest_bytes <= most_bytes
            self._pages += pages + (not fits)
            size_bytes = _LEAST_INLINE_BYTES + rest_bytes * fits
        return size_bytes + _CELL_BYTES

    @property
    def file_bytes(self) -> int:
        """The size of the file and its write-ahead log. Index pages may be half empty; 1 % is for inner pages."""
        size_bytes = (self._pages * _PAGE_BYTES + 2 * self._index_bytes) * 101 // 100
        return size_bytes + min(size_bytes, _WAL_BYTES)
