"""Reads the rows of ``redis-kv``, from the current state or from a point-in-time view of it.

``raftkit_core.kv.table`` says what the rows mean.
"""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from math import inf
from typing import Any

import msgspec

from raftkit_core.errors import StorageError
from raftkit_core.kv.format import encode_state
from raftkit_core.kv.rules import Cell
from raftkit_core.kv.table import CELLS_BYTES, PAGE_BYTES, PAGE_ROWS, SNAPSHOT_SPANS, KvTable, Page, Span, item_of
from raftkit_core.types.keys import KeyRecord, Lease
from raftkit_redis import codec, kv_scripts
from raftkit_redis.kv_session import KvSession
from raftkit_redis.link import Argument
from raftkit_redis.reader import FencedReader
from raftkit_redis.scripts import Script

_SCRIPT_BYTES = 4 * 1024 * 1024
"""Maximum size that one script reads by key (plus one row), because a running script blocks Redis."""

_unpack_cells = msgspec.msgpack.Decoder(list[bytes]).decode
_unpack_keys = msgspec.msgpack.Decoder(list[list[bytes]]).decode


class StateChanged(Exception):
    """A batch or a restore has changed the state that :class:`CurrentRows` was reading."""


class TooManyReads(Exception):
    """A :class:`View` has used up its ``reads_left``."""


class _Rows(KvTable):
    """The rows of one generation (copy of the state). All methods raise StorageError or a subclass."""

    def __init__(self, reader: FencedReader, connection: KvSession, generation: int) -> None:
        self.generation = generation
        self._reader = reader
        self._connection = connection
        self._keys = [connection.names.meta, *connection.names.cells(generation)]

    async def _ask(self, script: Script, arguments: Sequence[Argument]) -> list[Any]:
        """Run one of the scripts that read rows. Returns its result, which begins with the current generation and the
        applied index."""
        return (await self._reader.ask(script, self._keys, arguments, self._connection, subject="state machine"))[2:]

    async def cells(self, keys: Sequence[bytes]) -> Sequence[Cell | None]:
        found: list[Cell | None] = []
        size_bytes = 0
        while size_bytes < CELLS_BYTES and (part := keys[len(found) : len(found) + PAGE_ROWS]):
            _, _, packed = await self._ask(kv_scripts.CELLS, [_SCRIPT_BYTES, *part])
            blobs, size_bytes = _unpack_cells(packed), size_bytes + len(packed)
            found += [codec.decode_cell(key, blob) if blob else None for key, blob in zip(part, blobs, strict=False)]
        return found

    async def page(self, span: Span, limit: int, max_bytes: int) -> Page:
        _, _, *response = await self._ask(kv_scripts.RANGE, [*span, limit, max_bytes])
        return read_page(response, limit)

    async def count_rows(self, span: Span) -> int:
        (start, end), total = span, 0
        while start < end:
            _, _, count, start = await self._ask(kv_scripts.COUNT, [start, end, PAGE_ROWS])
            total += count
        return total

    async def key_from_end(self, span: Span, position: int) -> bytes | None:
        _, _, found = await self._ask(kv_scripts.KEY_FROM_END, [*span, position - 1])
        return bytes(found[0]) if found else None


class CurrentRows(_Rows):
    """The state as it is at the first read. It costs no view, but a later read raises :class:`StateChanged` if anything
    was applied since."""

    applied: int | None = None
    """The applied index that the reads have seen."""

    async def _ask(self, script: Script, arguments: Sequence[Argument]) -> list[Any]:
        response = await super()._ask(script, arguments)
        generation, applied = int(response[0]), int(response[1])
        if generation != self.generation or self.applied not in (None, applied):
            raise StateChanged
        self.applied = applied
        return response

    async def keys_in(self, spans: Sequence[Span]) -> Sequence[Sequence[bytes]]:
        found: list[Sequence[bytes]] = []
        while part := spans[len(found) : len(found) + PAGE_ROWS]:
            _, _, packed = await self._ask(kv_scripts.KEYS_IN, [bound for span in part for bound in span])
            found += _unpack_keys(packed)
        return found


class View(_Rows, AsyncIterator[bytes]):
    """A reader of the state as it was when this object was created. It reads rows for queries, and yields chunks in the
    snapshot format of ``kv/1``.

    ``begun`` is awaited before the first read, because a write that was already sent does not save old values for this
    view and must finish first. ``ended`` is called when the view is closed, ``abandoned`` if it is garbage-collected
    instead.
    """

    def __init__(
        self,
        reader: FencedReader,
        connection: KvSession,
        generation: int,
        slot: int,
        *,
        begun: Callable[[], Awaitable[None]],
        ended: Callable[[int], Awaitable[None]],
        abandoned: Callable[[int], None],
    ) -> None:
        super().__init__(reader, connection, generation)
        self._keys += connection.names.view(slot)
        self.slot = slot
        self._abandoned = abandoned
        self._begun: Callable[[], Awaitable[None]] | None = begun
        self._ended = ended
        self._ready: deque[bytes] = deque()
        self._unread = deque(SNAPSHOT_SPANS)
        self._is_open = True
        self.reads_left = inf

    async def __anext__(self) -> bytes:
        while not self._ready and self._unread and self._is_open:
            page = await self.page(self._unread[0], PAGE_ROWS, PAGE_BYTES)
            _, end = self._unread.popleft()
            if page.rest is not None:
                self._unread.appendleft((page.rest, end))
            self._ready.extend(encode_state(items_of(page)))
        if self._ready:
            return self._ready.popleft()
        await self.aclose()
        raise StopAsyncIteration

    async def _ask(self, script: Script, arguments: Sequence[Argument]) -> list[Any]:
        self.reads_left -= 1
        if self.reads_left < 0:
            raise TooManyReads
        if self._begun is not None:
            await self._begun()
            self._begun = None
        response = await super()._ask(script, arguments)
        if not self._is_open:
            raise StorageError("the view is closed", subject="state machine", verb="read")
        return response

    async def aclose(self) -> None:
        if self._is_open:
            self._is_open = False
            await self._ended(self.slot)

    def __del__(self) -> None:
        if self._is_open:
            self._abandoned(self.slot)


def read_page(response: Sequence[Any], limit: int) -> Page:
    """Merge the current rows with those that were saved for a view, as the script ``RANGE`` returns them. Raises:
    StorageCorrupt."""
    flat, is_whole, kept_flat, is_kept_whole = response
    cells = dict(zip(flat[::2], flat[1::2], strict=True))
    kept = dict(zip(kept_flat[::2], kept_flat[1::2], strict=True))
    # The script may have cut off the current rows, or the old rows saved for the view, at its size limit. Keys after a
    # cut are unknown, so the page ends at the earliest cut.
    ends = [flat[-2]] if not is_whole else []
    ends += [kept_flat[-2]] if not is_kept_whole else []
    end = min(ends, default=None)
    found = [(key, cell) for key, cell in sorted((cells | kept).items()) if cell and (end is None or key <= end)]
    if len(found) > limit:
        found, end = found[:limit], found[limit - 1][0]
    return Page([(key, *codec.decode_cell(key, cell)) for key, cell in found], None if end is None else end + b"\0")


def items_of(page: Page) -> Iterator[Lease | KeyRecord]:
    return map(item_of, page.rows)
