"""The state of a ``kv/1`` machine with the changes of one batch on top, before the machine has stored them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Container, Iterable, Sequence

from msgspec.structs import replace

from raftkit_core.errors import StorageCorrupt, TooManyKeys
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.store import KvReader, size_of
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, MAX_KEYS_AT_ONCE, KeyChange, KeyRange, KeyRecord, Lease

PAGE_KEYS = 2000
SMALL_VALUE_BYTES = 4096
"""Values up to this size are always kept, since a batch of them takes little memory."""
BOUNDS = f"{MAX_KEYS_AT_ONCE} keys or {MAX_BYTES_AT_ONCE >> 20} MiB"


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

    A key or lease must be loaded before it is read or changed. Loading a record also loads its lease.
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
        self._created: list[str] = []
        """The changed keys that the machine does not have, sorted. Only :meth:`scan` adds ``_unsorted`` to them."""
        self._unsorted: list[str] = []
        self._changes: dict[str, KeyChange] = {}
        """The changes of the current entry, which changes a key at most once."""
        self._leases_before: dict[int, Lease | None] = {}

    # --- reading ------------------------------------------------------------------------------------------------------

    async def load(self, keys: Iterable[str], leases: Iterable[int] = (), valued: Container[str] | None = None) -> None:
        """Load ``keys`` and ``leases``. If ``valued`` is given, only its keys and those with a lease need their values.
        The others lose them unless they are in the store's first answer."""
        missing = [key for key in dict.fromkeys(keys) if key not in self.records]
        loaded: list[KeyRecord | None] = []
        while len(loaded) < len(missing):
            found = await self._reader.records(missing[len(loaded) :])
            assert found, "a store answers for at least one key"
            loaded += [self._slim(each, valued) for each in found] if loaded and valued is not None else found
        self.records.update(zip(missing, loaded, strict=True))
        await self._load_leases(loaded, leases)

    def _slim(self, record: KeyRecord | None, valued: Container[str]) -> KeyRecord | None:
        if record is None or record.lease or record.key in valued or len(record.value) <= SMALL_VALUE_BYTES:
            return record
        self.without_values[record.key] = record.revision
        return replace(record, value=b"")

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
        while low < high:
            page = await self._reader.scan(keys, min(PAGE_KEYS, limit - len(found) + 16))
            await self._load_leases(page)
            end = bisect_left(created, page[-1].key) if page else len(created)
            for stored in page:
                if stored.key not in self.stored:
                    self.records[stored.key] = stored
            for key in sorted([stored.key for stored in page] + created[:end]):
                record = self.records[key]
                counted = record or (self._changes[key].previous if key in self._changes else None)
                if counted is None:
                    continue
                if (record is not None and len(found) == limit) or not budget.spend(1, size_of(counted)):
                    return found, True
                if record is not None:
                    found.append(record)
            if not page:
                break
            keys, created = keys.after(page[-1].key), created[end:]
        return found, False

    async def keys_of(self, leases: Sequence[Lease]) -> list[str]:
        """Load and return the keys that are attached to ``leases``: lease by lease, each in ascending order."""
        rank = {lease.id: position for position, lease in enumerate(leases) if lease.key_count}
        stored = [key for keys in await self._reader.lease_keys(list(rank)) for key in keys] if rank else []
        await self.load(stored)
        records = map(self.records.__getitem__, {*stored, *self.stored} if rank else ())
        attached = sorted((rank[each.lease], each.key) for each in records if each is not None and each.lease in rank)
        return [key for _, key in attached]

    # --- changing -----------------------------------------------------------------------------------------------------

    def set(self, key: str, record: KeyRecord | None, index: int) -> None:
        """Replace the record of ``key``, and update the totals of its old and new lease."""
        before = self.records[key]
        self._changes[key] = KeyChange(key, index, record, before)
        self.replace(key, before, record)
        if before is not None and before.lease:
            self._count(before, -1)
        if record is not None and record.lease:
            self._count(record, 1)

    def replace(self, key: str, before: KeyRecord | None, record: KeyRecord | None) -> None:
        """Replace the record of ``key`` for good, without regard to leases."""
        if key not in self.stored:
            self.stored[key] = before
            if before is None:
                self._unsorted.append(key)
        self.records[key] = record

    def _count(self, record: KeyRecord, sign: int) -> None:
        lease = self.leases[record.lease]
        if lease is None:
            what = f"damaged kv/1 state: the lease {record.lease} of a key is missing"
            raise StorageCorrupt(what, subject="state machine", verb="read")
        size_bytes = lease.size_bytes + sign * size_of(record)
        self.set_lease(lease.id, replace(lease, key_count=lease.key_count + sign, size_bytes=size_bytes))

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
                raise TooManyKeys(f"the lease {lease_id} would hold more than {BOUNDS}", hint="use several leases")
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
