"""Answers the queries for records and leases, for all ``kv/1`` machines."""

from typing import TypeAlias

from raftkit_core.errors import BadCommand, BadRequest
from raftkit_core.kv.apply import read_if
from raftkit_core.kv.arguments import checked as checked
from raftkit_core.kv.checks import check_record_command
from raftkit_core.kv.ranges import Selection, has_filters, is_in_key_order
from raftkit_core.kv.rules import parts_of
from raftkit_core.kv.store import KvReader, RangeReader
from raftkit_core.types.keys import (
    Compare,
    GetLease,
    If,
    IfResult,
    KeyRange,
    Lease,
    LeaseKeys,
    ListLeases,
    Range,
    RangeResult,
)

RecordQuery: TypeAlias = Range | If | GetLease | ListLeases
RECORD_QUERIES = (Range, If, GetLease, ListLeases)
FIRST_KEYS, PAGE_KEYS = 16, 1000


def is_read_only(command: If) -> bool:
    """Whether neither branch of ``command`` has a write. Such an :class:`If` is also a query."""
    return all(isinstance(part, If | Compare | Range) for part in parts_of(command))


async def answer(
    reader: KvReader, query: RecordQuery, revision: int
) -> RangeResult | IfResult | LeaseKeys | list[Lease] | None:
    """Answer ``query`` from the state of ``reader``, which has applied the log up to the index ``revision``.

    This suspends only where ``reader`` does, so a reader of a large state must let other tasks run in ``scan``.

    Raises: BadRequest, TooManyKeys, and what ``reader`` raises.
    """
    query = checked(query)
    if isinstance(query, Range):
        if isinstance(query.keys, KeyRange):
            return await read_range(reader, query, revision)
        found, selection = [each for each in await reader.records([query.keys]) if each is not None], Selection(query)
        selection.add(found)
        return selection.result(revision, len(found))
    if isinstance(query, If):
        try:
            check_record_command(query)
        except BadCommand as error:
            raise BadRequest(error.message, hint=error.hint, reason=error.reason) from error
        if not is_read_only(query):
            raise BadRequest("an If with a put or a deletion is not a query", hint="write it: kv_if(…)")
        return await read_if(reader, query, revision)
    if isinstance(query, ListLeases):
        return list(await reader.scan_leases(query.after, query.limit))
    (lease,) = await reader.leases([query.lease]) if query.lease > 0 else [None]
    if lease is None:
        return None
    return LeaseKeys(lease, tuple(sorted((await reader.lease_keys([lease.id]))[0])) if query.keys else ())


async def read_range(reader: RangeReader, query: Range, revision: int) -> RangeResult:
    """Answer a checked ``query`` page by page."""
    selection = Selection(query)
    rest = KeyRange.of(query.keys)
    count = 0
    if query.sort_by == "key" and query.descending and hasattr(reader, "start_of_last"):
        size = FIRST_KEYS
        while not (selection.is_complete or selection.has_more()):
            start = await reader.start_of_last(rest, size)
            if start <= rest.start or (rest.end is not None and start >= rest.end):
                break
            count += await _select(reader, KeyRange(start, rest.end), query, selection)
            rest = KeyRange(rest.start, start)
            size = min(4 * size, PAGE_KEYS)
        if selection.has_more():
            return selection.result(revision, count + await reader.count(rest))
    return selection.result(revision, count + await _select(reader, rest, query, selection))


async def _select(reader: RangeReader, rest: KeyRange, query: Range, selection: Selection) -> int:
    """Add the records in ``rest`` to ``selection`` until it is complete. Returns the number of keys in ``rest``."""
    count = 0
    while not selection.is_complete:
        page = await reader.scan(rest, min(PAGE_KEYS, (keys_needed(query) or count + PAGE_KEYS) - count))
        if not page:
            return count
        selection.add(page)
        rest, count = rest.after(page[-1].key), count + len(page)
    return count + await reader.count(rest)


def keys_needed(query: Range) -> int | None:
    """Return how many of the first keys of the range decide the records of ``query``; None if all may."""
    if query.limit is None or has_filters(query) or not is_in_key_order(query):
        return None
    return query.limit + 1


__all__ = ["RECORD_QUERIES", "RecordQuery", "answer"]
