"""The state of a ``kv/1`` machine with the changes of one batch on top, before the machine has stored them."""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter

from msgspec.structs import replace

from raftkit_core.errors import StorageCorrupt, TooManyKeys
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.store import KvReader, size_of
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, MAX_KEYS_AT_ONCE, KeyChange, KeyRange, KeyRecord, Lease

FIRST_PAGE_KEYS, SCAN_PAGE_KEYS = 16, 2000
"""The pages of a scan grow, because it may end at its first key."""
SMALL_VALUE_BYTES = 4096
"""Values up to this size are always kept, since a batch of them takes little memory."""
BOUNDS_TEXT = f"{MAX_KEYS_AT_ONCE} keys or {MAX_BYTES_AT_ONCE >> 20} MiB"


class Budget:
    """Counts the keys and bytes that one entry touches."""

    __slots__ = ("keys_left", "size_bytes_left")

    def __init__(self) -> None:
        self.keys_left = MAX_KEYS_AT_ONCE
        self.size_bytes_left = MAX_BYTES_AT_ONCE

    def spend(self, keys: int, size_bytes: int) -> bool:
        """Subtract ``keys`` and ``size_bytes`` and return True, if that much is left."""
        if keys > self.keys_left or size_bytes > self.size_bytes_left:
            return False
        self.keys_left -= keys
        self.size_bytes_left -= size_bytes
        return True


class Draft:
    """Reads through to ``reader``, and keeps all changes in memory. The changes of an entry end with :meth:`commit` or
    :meth:`undo`.

    A key or lease must be loaded before it is read or changed. Loading a record also loads its lease. A batch may name
    gigabytes of values, so only the store's first answer is kept whole. Later records are loaded when an operation
    reaches them, and lose their large values; :meth:`size_of` and :meth:`with_value` make up for that.
    """

    def __init__(self, reader: KvReader) -> None:
        self._reader = reader
        self.records: dict[str, KeyRecord | None] = {}
        """The current record of each loaded key."""
        self.leases: dict[int, Lease | None] = {}
        """The current state of each loaded lease."""
        self.stored: dict[str, KeyRecord | None] = {}
        """For each changed key, the record that the machine has."""
        self.changed_leases: dict[int, Lease | None] = {}
        self.without_values: dict[str, int] = {}
        """The key and revision of each record that was loaded without its value."""
        self._dropped_bytes: dict[str, int] = {}
        """The sizes of those values."""
        self._named: list[str] = []
        """The single keys that the batch names, in its order."""
        self._created: list[str] = []
        """The changed keys that the machine does not have, sorted. Only :meth:`scan` adds ``_unsorted`` to them."""
        self._unsorted: list[str] = []
        self._changes: dict[str, KeyChange] = {}
        """The changes of the current entry, which changes a key at most once."""
        self._leases_before: dict[int, Lease | None] = {}

    # --- reading ------------------------------------------------------------------------------------------------------

    async def prefetch(self, keys: Iterable[str], leases: Iterable[int]) -> None:
        """Load ``leases``, and as many of ``keys`` as the store gives in one answer."""
        named = self._named = list(dict.fromkeys(keys))
        found = await self._reader.records(named) if named else ()
        self.records.update(zip(named, found, strict=False))
        await self._load_leases(found, leases)

    async def get(self, key: str) -> KeyRecord | None:
        """Return the record of one of the keys that :meth:`prefetch` was given. It may lack its value."""
        if key not in self.records:
            await self._load([each for each in self._named[self._named.index(key) :] if each not in self.records])
        return self.records[key]

    async def _load(self, keys: Sequence[str], *, keeps_values: bool = False) -> int:
        """Load the first of ``keys``, as many as the store gives in one answer. Returns their number."""
        found = await self._reader.records(keys)
        assert found, "a store answers for at least one key"
        for key, record in zip(keys, found, strict=False):
            if record is not None and not keeps_values and len(record.value) > SMALL_VALUE_BYTES:
                self.without_values[key], self._dropped_bytes[key] = record.revision, len(record.value)
                record = replace(record, value=b"")
            self.records[key] = record
        await self._load_leases(found)
        return len(found)

    def _lacks_value(self, record: KeyRecord) -> bool:
        return self.without_values.get(record.key) == record.revision

    def size_of(self, record: KeyRecord) -> int:
        """Return the size of ``record`` with its value."""
        is_dropped = self.without_values and self._lacks_value(record)
        return size_of(record) + (self._dropped_bytes[record.key] if is_dropped else 0)

    async def with_value(self, record: KeyRecord) -> KeyRecord:
        """Return the current ``record`` of a key with its value, which then stays in memory."""
        if self._lacks_value(record):
            record = await self._read_again(record)
            self._keep(record)
        return record

    async def value_to_compare(self, record: KeyRecord, operand: bytes) -> bytes:
        """Return as much of the value of the current ``record`` as decides a comparison with ``operand``."""
        if self._lacks_value(record):
            return (await self._read_again(record)).value[: len(operand) + 1]
        return record.value

    async def _read_again(self, record: KeyRecord) -> KeyRecord:
        (stored,) = await self._reader.records([record.key])
        assert stored is not None, "the store does not change during a batch"
        return stored

    def _keep(self, stored: KeyRecord) -> None:
        self.records[stored.key] = stored
        self.without_values.pop(stored.key, None)

    async def _load_leases(self, records: Sequence[KeyRecord | None], others: Iterable[int] = ()) -> None:
        named = dict.fromkeys([*others, *(record.lease for record in records if record is not None and record.lease)])
        if missing := [lease for lease in named if lease > 0 and lease not in self.leases]:
            self.leases.update(zip(missing, await self._reader.leases(missing), strict=True))

    async def scan(self, keys: KeyRange, budget: Budget, limit: int = MAX_KEYS_AT_ONCE) -> tuple[list[KeyRecord], bool]:
        """Load and return the first records in ``keys`` that ``limit`` and ``budget`` allow, and whether more follow.

        Keys that the current entry has deleted also count against the budget, because they must be read again.
        """
        while self._unsorted:
            insort(self._created, self._unsorted.pop())
        low, high = text_bounds(keys)
        created = self._created[bisect_left(self._created, low) : bisect_left(self._created, high)]
        found: list[KeyRecord] = []
        page_keys = FIRST_PAGE_KEYS
        while low < high:
            page = await self._reader.scan(keys, min(page_keys, limit - len(found) + FIRST_PAGE_KEYS))
            page_keys = min(4 * page_keys, SCAN_PAGE_KEYS)
            await self._load_leases(page)
            end = bisect_left(created, page[-1].key) if page else len(created)
            unchanged = {stored.key: stored for stored in page if stored.key not in self.stored}
            for key in sorted([stored.key for stored in page] + created[:end]):
                record = unchanged.get(key) or self.records[key]
                counted = record or (self._changes[key].previous if key in self._changes else None)
                if counted is None:
                    continue
                size_bytes = self.size_of(counted) if record is None else size_of(record)
                if (record is not None and len(found) == limit) or not budget.spend(1, size_bytes):
                    return found, True
                if record is not None:
                    found.append(record)
                    if key in unchanged:
                        self._keep(record)
            if not page:
                break
            keys = keys.after(page[-1].key)
            created = created[end:]
        return found, False

    async def records_of(self, leases: Sequence[Lease]) -> list[KeyRecord]:
        """Load and return the records that are attached to ``leases``: lease by lease, each in ascending order."""
        rank = {lease.id: position for position, lease in enumerate(leases) if lease.key_count}
        stored = [key for keys in await self._reader.lease_keys(list(rank)) for key in keys] if rank else []
        missing = [key for key in stored if key not in self.records]
        while missing:
            del missing[: await self._load(missing[:SCAN_PAGE_KEYS], keeps_values=True)]
        records = map(self.records.__getitem__, dict.fromkeys([*stored, *self.stored]) if rank else ())
        attached = sorted([each for each in records if each is not None and each.lease in rank], key=attrgetter("key"))
        return sorted(attached, key=lambda each: rank[each.lease])

    # --- changing -----------------------------------------------------------------------------------------------------

    def set(self, key: str, record: KeyRecord | None, index: int) -> None:
        """Replace the record of ``key``, and update the totals of its old and new lease."""
        before = self.records[key]
        self._changes[key] = KeyChange(key, index, record, before)
        self.replace(key, before, record)
        if before is not None and before.lease:
            self._count(before.lease, -1, -self.size_of(before))
        if record is not None and record.lease:
            self._count(record.lease, 1, self.size_of(record))

    def delete(self, records: Iterable[KeyRecord], index: int) -> None:
        """Delete current ``records``. For many keys this is faster than :meth:`set`."""
        sizes: defaultdict[int, list[int]] = defaultdict(list)
        for record in records:
            key = record.key
            self._changes[key] = KeyChange(key, index, None, record)
            self.stored.setdefault(key, record)
            self.records[key] = None
            if record.lease:
                sizes[record.lease].append(self.size_of(record))
        for lease_id, each in sizes.items():
            self._count(lease_id, -len(each), -sum(each))

    def replace(self, key: str, before: KeyRecord | None, record: KeyRecord | None) -> None:
        """Replace the record of ``key`` for good, without regard to leases."""
        if key not in self.stored:
            self.stored[key] = before
            if before is None:
                self._unsorted.append(key)
        self.records[key] = record

    def _count(self, lease_id: int, keys: int, size_bytes: int) -> None:
        lease = self.leases[lease_id]
        if lease is None:
            what = f"damaged kv/1 state: the lease {lease_id} of a key is missing"
            raise StorageCorrupt(what, subject="state machine", verb="read")
        size_bytes += lease.size_bytes
        self.set_lease(lease_id, replace(lease, key_count=lease.key_count + keys, size_bytes=size_bytes))

    def set_lease(self, lease_id: int, lease: Lease | None) -> None:
        self._leases_before.setdefault(lease_id, self.leases.get(lease_id))
        self.leases[lease_id] = lease

    def commit(self) -> tuple[KeyChange, ...]:
        """End the current entry and return its changes. An implicit lease without keys ends here.

        Raises: TooManyKeys if a lease has become too large to be revoked by one entry; call :meth:`undo` then.
        """
        for lease_id in self._leases_before:
            lease = self.leases[lease_id]
            if lease is not None and (lease.key_count > MAX_KEYS_AT_ONCE or lease.size_bytes > MAX_BYTES_AT_ONCE):
                raise TooManyKeys(f"the lease {lease_id} would hold more than {BOUNDS_TEXT}", hint="use several leases")
            if lease is not None and lease.is_implicit and not lease.key_count:
                self.leases[lease_id] = None
        for lease_id, before in self._leases_before.items():
            if self.leases[lease_id] != before:
                self.changed_leases[lease_id] = self.leases[lease_id]
        changes = tuple(self._changes.values())
        self._changes, self._leases_before = {}, {}
        return changes

    def undo(self) -> None:
        """Take back the changes of the current entry."""
        for key, change in self._changes.items():
            self.records[key] = change.previous
            if change.previous is not None and self.stored[key] is change.previous:
                del self.stored[key]  # a scan must again take the store's record, which has the value
        self.leases.update(self._leases_before)
        self._changes, self._leases_before = {}, {}
