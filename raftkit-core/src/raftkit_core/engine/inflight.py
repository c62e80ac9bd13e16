"""The record of one replication request that has no response yet.

The leader uses these records to limit the requests in flight and to keep the entries that a peer still needs. A record
is immutable and holds positions only, never entries.
"""

import msgspec

from raftkit_core.types.log_id import LogId


class Inflight(msgspec.Struct, frozen=True, gc=False):
    """One request in flight, with the entries ``(prev_index, last_index]``. For a snapshot, both fields hold the
    snapshot's last index."""

    prev_index: int
    last_index: int
    snapshot: LogId | None = None
