"""Reads a range as it was at an earlier revision, on any ``kv/1`` machine.

The machines store only the present. A record that has not changed since the revision is still there, and the machine
finds those with a filter. Every other record of that time is the previous record of a change in the node's ring buffer.
"""

from collections.abc import Awaitable, Callable, Iterator
from heapq import merge
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from raftkit_core.errors import BadRequest, Compacted
from raftkit_core.kv.queries import PAGE_KEYS
from raftkit_core.kv.ranges import Selection, is_in_key_order
from raftkit_core.kv.watch import ChangeRing, Replay
from raftkit_core.types.keys import MAX_BYTES_AT_ONCE, KeyRecord, Range, RangeResult
from raftkit_core.util.checkpoint import checkpoint

_key = attrgetter("key")


async def read_at(
    ring: ChangeRing, query: Range, revision: int, read_present: Callable[[Range], Awaitable[RangeResult]]
) -> RangeResult:
    """Answer a checked ``query`` as the machine would have at the log index ``revision``. ``read_present`` asks the
    machine.

    Raises: BadRequest if ``revision`` is not applied yet; Compacted; Stopped; what ``read_present`` raises.
    """
    if revision > ring.position:
        raise BadRequest(
            f"revision {revision} is in the future: this node is at revision {ring.position}",
            hint="use the revision of an earlier read or write of this cluster",
        )
    try:
        later = Replay(ring, query.keys, revision + 1)
        unchanged = await read_present(_unchanged_since(query, revision))
        count = unchanged.count
        replaced: list[KeyRecord] = []
        async for change in later.up_to(unchanged.revision):
            count += (change.previous is not None) - (change.record is not None)
            if change.previous is not None and change.previous.revision <= revision:
                replaced.append(change.previous)
    except Compacted as error:
        raise Compacted(
            f"revision {revision} is no longer kept here; the oldest that can be read is {error.oldest - 1}",
            oldest=error.oldest,
            hint="read again from the first page, without a revision",
        ) from None
    # If a limit has cut off the unchanged records, it cuts off the merged ones at the same record or earlier.
    records = unchanged.records if is_in_key_order(query) else sorted(unchanged.records, key=_key)
    selection = await _select(query, merge(records, sorted(replaced, key=_key), key=_key))
    result = selection.result(revision, count)
    return replace(result, more=result.more or unchanged.more)


def _unchanged_since(query: Range, revision: int) -> Range:
    """Return the query for those records of ``query`` that were last changed at ``revision`` or before."""
    query = replace(query, max_revision=min(query.max_revision or revision, revision))
    if query.keys_only and query.sort_by == "value":  # the merge needs the values, which do not count for max_bytes
        return replace(query, keys_only=False, max_bytes=MAX_BYTES_AT_ONCE + 1)  # the merge refuses more
    return query


async def _select(query: Range, records: Iterator[KeyRecord]) -> Selection:
    selection = Selection(query)
    while not selection.is_complete and (page := list(islice(records, PAGE_KEYS))):
        await checkpoint(len(page) / PAGE_KEYS)
        selection.add(page)
    return selection
