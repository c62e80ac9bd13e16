"""Reads a list of keys in pages, which all show one revision."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress

from raftkit_core.errors import AccessDenied, BadRequest, CommandRejected, Compacted
from raftkit_core.kv.rules import bytes_of, cut
from raftkit_core.types.keys import MAX_KEYS_AT_ONCE, KeyRange, Range, RangeResult
from raftkit_core.types.kv import NO_LIMIT, KeyList, KeyValue, ListKeys
from raftkit_http.protocol.pages import Listed, ListPage
from raftkit_http.protocol.schema import MAX_LIST_KEYS

ReadPage = Callable[[ListPage], Awaitable[Listed]]
ReadRange = Callable[[Range, int | None], Awaitable[RangeResult]]
"""Reads a range at a revision; None is the present."""


async def list_keys(query: ListKeys, read_page: ReadPage, read_range: ReadRange) -> KeyList:
    """Only a range can be read at a revision. But a restricted token may list more than it may read as one range, and a
    plugin's state machine may have no ranges. So ranges are used only if one page is not enough. They also fail if the
    node has lost their revision under many writes, or has not reached it for a stale read."""
    if query.limit <= 0:
        return KeyList()
    first = await read_page(ListPage(query.prefix, min(query.limit + 1, MAX_LIST_KEYS), query.after))
    is_full = len(first.items) >= query.limit or (
        query.max_bytes and sum(map(bytes_of, first.items)) >= query.max_bytes
    )
    if first.more and not is_full:
        with suppress(AccessDenied, BadRequest, CommandRejected, Compacted):
            return await _joined(query, _ranges(query, read_range, first.cluster_id))
    return await _joined(query, _pages(query, read_page, first))


async def _joined(query: ListKeys, pages: AsyncGenerator[Listed]) -> KeyList:
    found = KeyList()
    limit = query.limit
    async with aclosing(pages):
        async for page in pages:
            found.revision = min(found.revision, page.revision) if found else page.revision
            found.cluster_id = page.cluster_id
            found += page.items
            if query.max_bytes is not None and (fitting := len(cut(found, query))) < len(found):
                limit = fitting  # the route of lists has no such field
            if len(found) > limit:  # one more key shows that the list is cut
                break
    return found._cut_to(limit)


async def _ranges(query: ListKeys, read_range: ReadRange, cluster_id: str) -> AsyncGenerator[Listed]:
    keys = KeyRange.of_prefix(query.prefix)
    left = query.limit + 1
    revision = None
    if query.after is not None:
        keys = keys.after(query.after)
    while True:
        result = await read_range(Range(keys, min(left, MAX_KEYS_AT_ONCE)), revision)
        items = [KeyValue(key=each.key, value=each.value, revision=each.revision) for each in result.records]
        yield Listed(items, result.more, result.revision, cluster_id)
        if not result.more:
            return
        keys = keys.after(items[-1].key)
        left = left - len(items)
        revision = result.revision


async def _pages(query: ListKeys, read_page: ReadPage, first: Listed) -> AsyncGenerator[Listed]:
    yield (page := first)
    left = query.limit + 1
    while page.more and page.items:
        left -= len(page.items)
        page = await read_page(ListPage(query.prefix, min(left, MAX_LIST_KEYS), page.items[-1].key))
        if query.limit == NO_LIMIT and query.max_bytes is None and page.revision != first.revision:
            raise Compacted(
                "the cluster has changed between two pages of the list, which cannot be read at an earlier revision",
                oldest=page.revision + 1,
                hint="list again, with a restricted token one of its prefixes; or give a limit, which allows changes",
            )
        yield Listed(page.items, page.more, page.revision, first.cluster_id)
