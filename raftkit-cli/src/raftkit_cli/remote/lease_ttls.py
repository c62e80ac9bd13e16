"""The times to live of the leases that an export meets. Each lease is listed once, in whatever order its keys come."""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from raftkit_cli.remote.key_ranges import read_range, record_calls
from raftkit_core.admin.client import ClusterClient, Consistency
from raftkit_core.types.keys import KeyRange, KeyRecord, Range

LISTED_LEASES = 1000
"""The number of leases in one request."""

_first = attrgetter("first")


class _Listing(NamedTuple):
    """The leases that existed with ids from ``first`` to ``last``. Ids only grow, so no other can come."""

    first: int
    last: int
    ids: Sequence[int]
    ttls: Sequence[int]

    def ttl_of(self, lease: int) -> int | None:
        at = bisect_left(self.ids, lease)
        return self.ttls[at] if at < len(self.ids) and self.ids[at] == lease else None


class LeaseTtls:
    """Remembers 16 bytes for each listed lease. The time to live of a lease never changes."""

    def __init__(self, client: ClusterClient, consistency: Consistency) -> None:
        self._client = client
        self._consistency = consistency
        self._listings: list[_Listing] = []
        """In order, and without overlaps."""

    async def of(self, records: Sequence[KeyRecord], *, is_present: bool) -> dict[int, int]:
        """Return the time to live of each lease of ``records`` that still exists. Unless they were just read from the
        present state, the records must be all of one range at one revision."""
        leases = sorted({record.lease for record in records} - {0})
        remembered = {lease for lease in leases if self._listing_of(lease) is not None}
        ttls: dict[int, int] = {}
        for lease in leases:
            if (listing := self._listing_of(lease) or await self._list_from(lease)) is None:
                break
            if (ttl_ms := listing.ttl_of(lease)) is not None:
                ttls[lease] = ttl_ms
        if not is_present:
            for lease in await self._ended(remembered & ttls.keys(), records):
                del ttls[lease]
        return ttls

    def _listing_of(self, lease: int) -> _Listing | None:
        at = bisect_right(self._listings, lease, key=_first)
        return self._listings[at - 1] if at and lease <= self._listings[at - 1].last else None

    async def _list_from(self, lease: int) -> _Listing | None:
        """List leases from this id on, up to the next listing. None if there are none."""
        at = bisect_right(self._listings, lease, key=_first)
        end = self._listings[at].first if at < len(self._listings) else None
        limit = LISTED_LEASES if end is None else min(LISTED_LEASES, end - lease)
        calls = record_calls(self._client)
        if not (listed := await calls.lease_list(after=lease - 1, limit=limit, consistency=self._consistency)):
            return None
        last = listed[-1].id if end is None else min(listed[-1].id, end - 1)
        ids, ttls = array("q", [each.id for each in listed]), array("q", [each.ttl_ms for each in listed])
        self._listings.insert(at, _Listing(lease, last, ids, ttls))
        return self._listings[at]

    async def _ended(self, leases: set[int], records: Sequence[KeyRecord]) -> list[int]:
        """Return those of ``leases`` that no longer exist. A key that has not changed shows that its lease does."""
        if not leases:
            return []
        keys = KeyRange(records[0].key, records[-1].key + "\0")
        query = Range(keys, limit=len(records), keys_only=True, max_revision=max(each.revision for each in records))
        unchanged = await read_range(self._client, query, self._consistency)
        doubtful = leases - {record.lease for record in unchanged.records}
        return [lease for lease in sorted(doubtful) if not await self._exists(lease)]

    async def _exists(self, lease: int) -> bool:
        listed = await record_calls(self._client).lease_list(after=lease - 1, limit=1, consistency=self._consistency)
        return any(each.id == lease for each in listed)
