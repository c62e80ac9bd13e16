"""Lets a watch continue after a restart, which empties the node's ring buffer of recent changes.

The log has the commands, but not their results. So missed changes cannot be rebuilt, and a watch can continue only if
no command in the log since the watch's position refers to a watched key.
"""

from __future__ import annotations

from raftkit_core.errors import BadCommand, StorageError
from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.watch import RING_BYTES, RING_ENTRIES, SCAN_ENTRIES
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.kv import KV_MACHINE, Transaction
from raftkit_core.util.checkpoint import checkpoint

STEP_BYTES = 256 * 1024

_codec = KvCodec()


async def skip_unchanged(core: RaftCore, prefix: str, revision: int) -> int:
    """Return the revision (log index) from which a watch of ``prefix`` can continue.

    ``revision`` may be older than the buffer of recent changes. If the log shows that no key with ``prefix`` changed in
    that gap, the gap is skipped and the buffer's oldest revision is returned. Otherwise ``revision`` is returned.
    """
    ring, start, size_bytes = core.worker.changes, revision, 0
    while ring is not None and start < ring.oldest:
        if (
            start < core.engine.state.log.first_index
            or ring.oldest - revision > RING_ENTRIES
            or size_bytes > RING_BYTES
        ):
            return revision
        try:
            entries = await core.writer.read(start, min(ring.oldest, start + SCAN_ENTRIES), STEP_BYTES)
            if any(_names_key(entry, prefix) for entry in entries):
                return revision
        # The entries were purged meanwhile or are unreadable, so a change cannot be ruled out.
        except (StorageError, BadCommand, ValueError):
            return revision
        start, size_bytes = entries.last.index + 1, size_bytes + entries.size_bytes
        await checkpoint(line="watches")
    return start


def _names_key(entry: Entry, prefix: str) -> bool:
    if entry.kind != NORMAL or (envelope := decode_envelope(entry.payload)).machine != KV_MACHINE:
        return False
    command = _codec.decode_command(envelope.body)
    return any(
        each.key.startswith(prefix) for each in (command.commands if type(command) is Transaction else [command])
    )
