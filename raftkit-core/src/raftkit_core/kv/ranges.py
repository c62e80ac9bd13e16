"""Turns ranges of bytes into bounds on text, and selects the records that a :class:`Range` asks for."""

import sys
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from operator import attrgetter

from msgspec.structs import replace

from raftkit_core.errors import TooManyKeys
from raftkit_core.kv.store import size_of
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, MAX_KEYS_AT_ONCE, KeyRange, KeyRecord, Keys, Range, RangeResult
from raftkit_core.types.kv import MAX_KEY_BYTES

_AFTER_ALL = chr(sys.maxunicode) * (MAX_KEY_BYTES // 4 + 1)
"""A string that sorts after every key."""
_UNSORTED_BYTES = 1024 * 1024


def text_bounds(keys: Keys) -> tuple[str, str]:
    """Return ``(low, high)`` such that a key is one of ``keys`` exactly if ``low <= key < high``. Python orders strings
    as their UTF-8 bytes."""
    if not isinstance(keys, KeyRange):
        return keys, keys + "\0"
    return _text_bound(keys.start), _AFTER_ALL if keys.end is None else _text_bound(keys.end)


def _text_bound(bound: bytes) -> str:
    try:
        return bound.decode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        valid, rest = bound[: error.start].decode("utf-8", "surrogatepass"), bound[error.start :]
    # No key continues with `rest`, so the bound is the first character that sorts after it.
    code = bisect_left(range(sys.maxunicode + 1), rest, key=lambda code: chr(code).encode("utf-8", "surrogatepass"))
    return valid + (chr(code) if code <= sys.maxunicode else _AFTER_ALL)


def is_in_key_order(query: Range) -> bool:
    return query.sort_by == "key" and not query.descending


def has_filters(query: Range) -> bool:
    return bool(query.min_revision or query.max_revision or query.min_create_revision or query.max_create_revision)


class Selection:
    """Filters, sorts and limits records for ``query``. It is given the records of the range page by page, in ascending
    order of keys unless it sorts by descending keys. It keeps only those that may be in the result."""

    def __init__(self, query: Range) -> None:
        self._query = query
        self._records: list[KeyRecord] = []
        self._size_bytes = 0
        self._more = False
        self._unsorted: list[KeyRecord] = []
        """Records that wait until they are many, so that small pages do not each cause a sort of all records."""
        self._unsorted_bytes = 0

    @property
    def is_complete(self) -> bool:
        """Whether further records cannot change the selection."""
        return self._query.count_only or (self._more and is_in_key_order(self._query))

    def has_more(self) -> bool:
        """Whether a limit leaves out some of the records that were added. Raises: TooManyKeys, as :meth:`add` does."""
        if self._unsorted:
            self._sort()
        return self._more

    def add(self, page: Sequence[KeyRecord]) -> None:
        """Raises: TooManyKeys if too many records would have to be sorted."""
        query = self._query
        if self.is_complete:
            return
        if has_filters(query):
            page = [record for record in page if _passes(record, query)]
        if query.keys_only and query.sort_by != "value":
            page = [_without_value(record) for record in page]
        if is_in_key_order(query):
            self._take(page)
            return
        self._unsorted += page
        self._unsorted_bytes += sum(map(size_of, page))
        if 2 * len(self._unsorted) >= len(self._records) or self._unsorted_bytes >= _UNSORTED_BYTES:
            self._sort()

    def _sort(self) -> None:
        query = self._query
        ordered = sorted([*self._records, *self._unsorted], key=attrgetter(query.sort_by), reverse=query.descending)
        self._records = []
        self._unsorted = []
        self._size_bytes = 0
        self._unsorted_bytes = 0
        self._take(ordered)
        if query.keys_only and query.sort_by == "value" and sum(map(size_of, self._records)) > MAX_BYTES_AT_ONCE:
            raise TooManyKeys(
                f"sorting these keys by value would hold more than {MAX_BYTES_AT_ONCE >> 20} MiB of values",
                hint="give a lower limit",
            )
        if len(self._records) > MAX_KEYS_AT_ONCE:
            raise TooManyKeys(
                f"at most {MAX_KEYS_AT_ONCE} keys are returned in another order than by ascending key",
                hint="give a limit, or sort the keys yourself",
            )

    def _take(self, records: Sequence[KeyRecord]) -> None:
        """Append the first of ``records``, until a limit is reached."""
        query = self._query
        count = len(records) if query.limit is None else min(len(records), query.limit - len(self._records))
        if query.max_bytes is not None:
            sizes = [len(each.key.encode()) + (0 if query.keys_only else len(each.value)) for each in records[:count]]
            totals = list(accumulate(sizes, initial=self._size_bytes))
            count = bisect_left(totals, query.max_bytes, hi=count)
            self._size_bytes = totals[count]
        self._records += records[:count]
        self._more |= count < len(records)

    def result(self, revision: int, count: int) -> RangeResult:
        """Raises: TooManyKeys, as :meth:`add` does."""
        more = self.has_more()
        records = self._records
        if self._query.keys_only and self._query.sort_by == "value":
            records = [_without_value(record) for record in records]
        return RangeResult(revision, tuple(records), count, more)


def _passes(record: KeyRecord, query: Range) -> bool:
    return query.min_revision <= record.revision <= (query.max_revision or record.revision) and (
        query.min_create_revision <= record.create_revision <= (query.max_create_revision or record.create_revision)
    )


def _without_value(record: KeyRecord) -> KeyRecord:
    return replace(record, value=b"")
