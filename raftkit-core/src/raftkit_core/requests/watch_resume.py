"""Lets a watch continue after a restart, which empties the node's ring buffer of recent changes.

The log has the commands, but not their results. So missed changes cannot be rebuilt, and a watch can continue only if
no command in the log since the watch's position may have changed a watched key. The end of a lease may have deleted
any key.
"""

import asyncio
from collections.abc import Iterator
from weakref import WeakValueDictionary

from raftkit_core.errors import BadCommand, StorageError
from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.key_index import KeyIndex
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.rules import named_keys, parts_of
from raftkit_core.kv.watch import RING_BYTES, RING_ENTRIES, SCAN_ENTRIES, ChangeRing
from raftkit_core.runtime.views import LogView
from raftkit_core.types.entry import NORMAL, Entries, Entry, decode_envelope
from raftkit_core.types.keys import Compare, ExpireLeases, KeyRange, Keys, Range, Revoke
from raftkit_core.types.kv import KV_MACHINE, Put
from raftkit_core.util.checkpoint import checkpoint

RESUME_READ_BYTES = 256 * 1024
KEPT_CHUNKS = 2 * RING_BYTES // RESUME_READ_BYTES

_codec = KvCodec()


class _Chunk:
    """The keys that some consecutive entries may have changed. Raises: BadCommand, ValueError."""

    def __init__(self, entries: Entries) -> None:
        named = [(keys, entry.log_id.index) for entry in entries for keys in _changed_keys(entry)]
        self.first, self.last, self.size_bytes = entries.first.index, entries.last.index, entries.size_bytes
        self._ranges = {text_bounds(keys): index for keys, index in named if not isinstance(keys, str)}
        self._keys = KeyIndex(self.last)
        self._keys.extend([(key, index) for key, index in named if isinstance(key, str)], self.last)

    def may_change(self, low: str, high: str, first: int) -> bool:
        """Whether an entry from the index ``first`` on may have changed a key with ``low <= key < high``."""
        return bool(self._keys.revisions(low, high, first)) or any(
            index >= first and max(start, low) < min(end, high) for (start, end), index in self._ranges.items()
        )


class _Gap:
    """The entries that were read for the watches that are resuming now, so that not each of them reads the log."""

    def __init__(self) -> None:
        self._chunks: list[_Chunk] = []
        self._reading = asyncio.Lock()

    async def chunk_with(self, core: LogView, index: int, end: int) -> _Chunk:
        """Return the chunk that has the entry ``index``. Raises: StorageError, BadCommand, ValueError."""
        if (chunk := self._known(index)) is None:
            async with self._reading:
                if (chunk := self._known(index)) is None:
                    stop = min(
                        [end, index + SCAN_ENTRIES, *(each.first for each in self._chunks if each.first > index)]
                    )
                    await checkpoint(line="watches")
                    chunk = _Chunk(await core.writer.read(index, stop, RESUME_READ_BYTES))
                    self._chunks = [chunk, *self._chunks[: KEPT_CHUNKS - 1]]
        return chunk

    def _known(self, index: int) -> _Chunk | None:
        return next((each for each in self._chunks if each.first <= index <= each.last), None)


_gaps: WeakValueDictionary[ChangeRing, _Gap] = WeakValueDictionary()


async def skip_unchanged(core: LogView, keys: Keys, revision: int) -> int:
    """Return the revision (log index) from which a watch of ``keys`` can continue.

    ``revision`` may be older than the buffer of recent changes. If the log shows that none of ``keys`` changed in
    that gap, the gap is skipped and the buffer's oldest revision is returned. Otherwise ``revision`` is returned.
    """
    ring = core.worker.changes
    start = revision
    size_bytes = 0
    low, high = text_bounds(keys)
    while ring is not None and start < ring.oldest:
        if (
            start < core.engine.state.log.first_index
            or ring.oldest - revision > RING_ENTRIES
            or size_bytes > RING_BYTES
        ):
            return revision
        gap = _gaps.setdefault(ring, _Gap())
        await checkpoint(1 / 16, line="watches")
        try:
            chunk = await gap.chunk_with(core, start, ring.oldest)
        # The entries were purged meanwhile or are unreadable, so a change cannot be ruled out.
        except StorageError, BadCommand, ValueError:
            return revision
        if chunk.may_change(low, high, start):
            return revision
        start, size_bytes = chunk.last + 1, size_bytes + chunk.size_bytes
    return start


def _changed_keys(entry: Entry) -> Iterator[Keys]:
    """Yield the keys and ranges that ``entry`` may have changed."""
    if entry.kind != NORMAL or (envelope := decode_envelope(entry.payload)).machine != KV_MACHINE:
        return
    command = _codec.decode_command(envelope.body)
    if type(command) is Put:
        yield command.key
        return
    for part in parts_of(command):
        if isinstance(part, Revoke | ExpireLeases):
            yield KeyRange()
        elif not isinstance(part, Compare | Range) and (keys := named_keys(part)) is not None:
            yield keys
