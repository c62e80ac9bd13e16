"""Lets a watch continue after a restart, which empties the node's ring buffer of recent changes.

The log has the commands, but not their results. So missed changes cannot be rebuilt, and a watch can continue only if
no command in the log since the watch's position may have changed a watched key. The end of a lease may have deleted
any key.
"""

from __future__ import annotations

from raftkit_core.errors import BadCommand, StorageError
from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.rules import named_keys, parts_of
from raftkit_core.kv.watch import RING_BYTES, RING_ENTRIES, SCAN_ENTRIES
from raftkit_core.runtime.views import LogView
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.keys import Compare, ExpireLeases, Keys, Range, Revoke
from raftkit_core.types.kv import KV_MACHINE, Put
from raftkit_core.util.checkpoint import checkpoint

RESUME_READ_BYTES = 256 * 1024

_codec = KvCodec()


async def skip_unchanged(core: LogView, keys: Keys, revision: int) -> int:
    """Return the revision (log index) from which a watch of ``keys`` can continue.

    ``revision`` may be older than the buffer of recent changes. If the log shows that none of ``keys`` changed in
    that gap, the gap is skipped and the buffer's oldest revision is returned. Otherwise ``revision`` is returned.
    """
    ring, start, size_bytes = core.worker.changes, revision, 0
    low, high = text_bounds(keys)
    while ring is not None and start < ring.oldest:
        if (
            start < core.engine.state.log.first_index
            or ring.oldest - revision > RING_ENTRIES
            or size_bytes > RING_BYTES
        ):
            return revision
        try:
            entries = await core.writer.read(start, min(ring.oldest, start + SCAN_ENTRIES), RESUME_READ_BYTES)
            if any(_may_change(entry, low, high) for entry in entries):
                return revision
        # The entries were purged meanwhile or are unreadable, so a change cannot be ruled out.
        except (StorageError, BadCommand, ValueError):
            return revision
        start, size_bytes = entries.last.index + 1, size_bytes + entries.size_bytes
        await checkpoint(line="watches")
    return start


def _may_change(entry: Entry, low: str, high: str) -> bool:
    """Whether ``entry`` may have changed a key that is at least ``low`` and less than ``high``."""
    if entry.kind != NORMAL or (envelope := decode_envelope(entry.payload)).machine != KV_MACHINE:
        return False
    command = _codec.decode_command(envelope.body)
    if type(command) is Put:
        return low <= command.key < high
    for part in parts_of(command):
        if isinstance(part, Revoke | ExpireLeases):
            return True
        if not isinstance(part, Compare | Range) and (keys := named_keys(part)) is not None:
            start, end = text_bounds(keys)
            if max(start, low) < min(end, high):
                return True
    return False
