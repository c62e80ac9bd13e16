"""Keeps the whole state of ``kv/1`` in one ordered table, for machines that store it outside the process.

A row has a key and a value, both bytes, and a revision. The machine stores, checksums and orders rows, and need not
know what they mean:

=========================== ============================================== ========
key                         value                                          revision
=========================== ============================================== ========
a user's key in UTF-8       the user's value, if the record is plain       its own
a user's key in UTF-8       MessagePack of the whole record, if it is not  0
``FF 4C`` lease id          MessagePack of the lease                       0
``FF 4B`` lease id, key     empty; the key belongs to the lease            0
=========================== ============================================== ========

UTF-8 has no byte ``FF`` and no key has revision 0, so the kinds cannot be confused. Below level 3 there are only rows
of the first kind, which is all that earlier releases wrote. So no row is ever converted.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import astuple

from raftkit_core.errors import StorageCorrupt
from raftkit_core.kv.apply import Update
from raftkit_core.kv.format import is_plain
from raftkit_core.kv.rules import Cell, bytes_of, key_range
from raftkit_core.types.keys import KeyRange, KeyRecord, Lease
from raftkit_core.types.kv import KeyValue, ListKeys

TableRow: TypeAlias = tuple[bytes, bytes, int]
"""Key, value and revision of a row."""
Span: TypeAlias = tuple[bytes, bytes]
"""The rows from a first key up to, but not including, a second one."""

PAGE_ROWS = 1000
PAGE_BYTES = 256 * 1024
"""Limits of one page. They bound how long its decoding blocks the event loop."""
CELLS_BYTES = 16 * 1024 * 1024

_KEYS_END = b"\xff"
_LEASE, _LEASED_KEY = b"\xffL", b"\xffK"
_ID_BYTES = 8
_LEASES: Span = _LEASE, _LEASE + b"\xff" * (_ID_BYTES + 1)

SNAPSHOT_SPANS: tuple[Span, ...] = _LEASES, (b"", _KEYS_END)
"""The rows that a snapshot contains, in its order."""


class _StoredLease(msgspec.Struct, array_like=True):
    ttl_ms: int
    key_count: int
    size_bytes: int
    is_implicit: bool
    owner: str | msgspec.UnsetType = msgspec.UNSET


_pack = msgspec.msgpack.Encoder().encode
_unpack_record = msgspec.msgpack.Decoder(tuple[bytes, int, int, int, int]).decode
_unpack_lease = msgspec.msgpack.Decoder(_StoredLease).decode


class Page(NamedTuple):
    """The first rows of a span. ``rest`` is the key at which to go on, or None if no row is left."""

    rows: Sequence[TableRow]
    rest: bytes | None


class KvTable(ABC):
    """One unchanging state of the table. A subclass reads rows and verifies their checksums; this class turns them into
    what the rules read, so it is a ``KvReader``."""

    @abstractmethod
    async def cells(self, keys: Sequence[bytes]) -> Sequence[Cell | None]:
        """Return value and revision of the row of each key, or None if there is no such row. Stop early, after at
        least one key, when the values reach about :data:`CELLS_BYTES`."""

    @abstractmethod
    async def page(self, span: Span, limit: int, max_bytes: int) -> Page:
        """Return the first rows of ``span``: at most ``limit``, and none after keys and values reach ``max_bytes``."""

    @abstractmethod
    async def count_rows(self, span: Span) -> int:
        """Return the number of rows in ``span``."""

    async def key_from_end(self, span: Span, position: int) -> bytes | None:
        """Return the key of the row that is about ``position`` rows before the end of ``span``; None if there are
        fewer. Override this, or each page in descending order reads its whole range."""
        return None

    async def keys_in(self, spans: Sequence[Span]) -> Sequence[Sequence[bytes]]:
        """Return the keys of all rows in each span. Override this if many spans can be read faster together."""
        found: list[list[bytes]] = []
        for first, end in spans:
            found.append([])
            start: bytes | None = first
            while start is not None:
                rows, start = await self.page((start, end), PAGE_ROWS, PAGE_BYTES)
                found[-1] += [row[0] for row in rows]
        return found

    async def records(self, keys: Sequence[str]) -> Sequence[KeyRecord | None]:
        cells = await self.cells([key.encode("utf-8", "surrogatepass") for key in keys])
        return [cell and record_of(key, *cell) for key, cell in zip(keys, cells, strict=False)]

    async def scan(self, keys: KeyRange, limit: int) -> Sequence[KeyRecord]:
        start: bytes | None
        start, end = _span_of(keys.start, keys.end)
        rows: Sequence[TableRow] = ()
        while not rows and start is not None and start < end and limit > 0:
            rows, start = await self.page((start, end), min(limit, PAGE_ROWS), PAGE_BYTES)
        return [record_of(key.decode(), value, revision) for key, value, revision in rows]

    async def count(self, keys: KeyRange) -> int:
        start, end = _span_of(keys.start, keys.end)
        return await self.count_rows((start, end)) if start < end else 0

    async def start_of_last(self, keys: KeyRange, count: int) -> bytes:
        start, end = _span_of(keys.start, keys.end)
        return (start < end and await self.key_from_end((start, end), count)) or start

    async def leases(self, ids: Sequence[int]) -> Sequence[Lease | None]:
        cells: list[Cell | None] = []
        while rest := ids[len(cells) :]:
            cells += await self.cells([_LEASE + _id(each) for each in rest])
        return [cell and Lease(each, *astuple(_unpack_lease(cell[0]))) for each, cell in zip(ids, cells, strict=True)]

    async def scan_leases(self, after: int, limit: int) -> Sequence[Lease]:
        start: bytes | None = _LEASE + _id(after) + b"\0"
        found: list[Lease] = []
        while start is not None and len(found) < limit:
            rows, start = await self.page((start, _LEASES[1]), min(limit - len(found), PAGE_ROWS), PAGE_BYTES)
            found += [_lease_of(key, value) for key, value, _ in rows]
        return found

    async def lease_keys(self, ids: Sequence[int]) -> Sequence[Sequence[str]]:
        """Raises: StorageCorrupt unless a lease has as many keys as it counts. A lost key would never expire."""
        leases = [lease for lease in await self.leases(ids) if lease is not None and lease.key_count]
        starts = [_LEASED_KEY + _id(lease.id) for lease in leases]
        found: dict[int, list[str]] = {}
        for lease, keys in zip(leases, await self.keys_in([(at, at + _KEYS_END) for at in starts]), strict=True):
            if len(keys) != lease.key_count:
                raise StorageCorrupt(
                    f"damaged kv/1 state: lease {lease.id} has {lease.key_count} keys, but {len(keys)} were found",
                    subject="state machine",
                    verb="read",
                    hint="nothing was changed; start this node with an empty store: raftkit node rejoin",
                )
            found[lease.id] = [key[len(_LEASED_KEY) + _ID_BYTES :].decode() for key in keys]
        return [found.get(each, []) for each in ids]

    async def list_keys(self, query: ListKeys) -> list[KeyValue]:
        """Answer ``query``, and read no row beyond its limits."""
        first, is_inclusive, last = key_range(query)
        start: bytes | None
        start, end = _span_of(first if is_inclusive else first + b"\0", last)
        found: list[KeyValue] = []
        size_bytes = 0
        while start is not None and start < end:
            left = PAGE_BYTES if query.max_bytes is None else max(min(query.max_bytes - size_bytes, PAGE_BYTES), 1)
            rows, start = await self.page((start, end), min(query.limit - len(found), PAGE_ROWS), left)
            for key, value, revision in rows:
                found.append(key_value_of(key.decode(), value, revision))
                size_bytes += bytes_of(found[-1])
                if len(found) >= query.limit or (query.max_bytes is not None and size_bytes >= query.max_bytes):
                    return found
        return found


def record_of(key: str, value: bytes, revision: int) -> KeyRecord:
    """Decode the row of a user's key."""
    return KeyRecord(key, value, revision, revision) if revision else KeyRecord(key, *_unpack_record(value))


def key_value_of(key: str, value: bytes, revision: int) -> KeyValue:
    """Decode the row of a user's key, as far as ``Get`` and ``ListKeys`` report it."""
    if not revision:
        value, revision, *_ = _unpack_record(value)
    return KeyValue(key=key, value=value, revision=revision)


def item_of(row: TableRow) -> Lease | KeyRecord:
    """Decode a row of :data:`SNAPSHOT_SPANS`."""
    key, value, revision = row
    return record_of(key.decode(), value, revision) if key < _KEYS_END else _lease_of(key, value)


def rows_of(items: Iterable[Lease | KeyRecord]) -> Iterator[TableRow]:
    """Yield the rows that store the items of a snapshot."""
    for item in items:
        if isinstance(item, Lease):
            yield _lease_row(item)
        else:
            yield _record_row(item)
            if item.lease:
                yield _leased_key(item), b"", 0


def changes_of(update: Update) -> tuple[list[bytes], list[TableRow]]:
    """Return the keys of the rows that ``update`` deletes, and the rows that it adds or replaces."""
    removed: list[bytes] = []
    stored: list[TableRow] = []
    for key, (before, after) in update.records.items():
        if after is None:
            removed.append(key.encode())
        else:
            stored.append(_record_row(after))
        if before is not None and before.lease and (after is None or after.lease != before.lease):
            removed.append(_leased_key(before))
        if after is not None and after.lease and (before is None or before.lease != after.lease):
            stored.append((_leased_key(after), b"", 0))
    for lease_id, lease in update.leases.items():
        if lease is None:
            removed.append(_LEASE + _id(lease_id))
        else:
            stored.append(_lease_row(lease))
    return removed, stored


def needs_level_3(rows: Iterable[TableRow]) -> bool:
    """Whether one of ``rows`` is of a kind that earlier releases would misread."""
    return not all(revision for _, _, revision in rows)


def _record_row(record: KeyRecord) -> TableRow:
    if is_plain(record):
        return record.key.encode(), record.value, record.revision
    packed = _pack((record.value, record.revision, record.create_revision, record.version, record.lease))
    return record.key.encode(), packed, 0


def _lease_row(lease: Lease) -> TableRow:
    fields = lease.ttl_ms, lease.key_count, lease.size_bytes, lease.is_implicit
    return _LEASE + _id(lease.id), _pack((*fields, lease.owner) if lease.owner else fields), 0


def _lease_of(key: bytes, value: bytes) -> Lease:
    return Lease(int.from_bytes(key[len(_LEASE) :], "big"), *astuple(_unpack_lease(value)))


def _leased_key(record: KeyRecord) -> bytes:
    return _LEASED_KEY + _id(record.lease) + record.key.encode()


def _id(lease: int) -> bytes:
    return lease.to_bytes(_ID_BYTES, "big")


def _span_of(start: bytes, end: bytes | None) -> Span:
    """Limit a range to the rows of users' keys."""
    return start, _KEYS_END if end is None else min(end, _KEYS_END)


__all__ = [
    "CELLS_BYTES",
    "PAGE_BYTES",
    "PAGE_ROWS",
    "SNAPSHOT_SPANS",
    "KvTable",
    "Page",
    "Span",
    "TableRow",
    "changes_of",
    "item_of",
    "key_value_of",
    "needs_level_3",
    "rows_of",
]
