"""Appends to, truncates and purges the log.

No other handler emits commands for entries. Each method updates the log's ids, sizes and times and the pending writes
together with its command, so they always agree. A committed entry is never truncated.
"""

from raftkit_core.engine.commands import AppendInputEntries, DeleteConflictLog, PurgeLog
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import CommitContradicted
from raftkit_core.types.entry import MEMBERSHIP, MIXED, Entries, decode_membership
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership


class LogHandler:
    def __init__(self, parts: EngineParts) -> None:
        self._parts = parts

    def append(self, entries: Entries, now: float) -> list[StoredMembership]:
        """Append consecutive entries; return the memberships among them, in order."""
        parts = self._parts
        state = parts.state
        last, size_bytes = entries.last, entries.size_bytes
        for first_of_leader, last_of_leader in entries.log_ids():
            state.log.extend(first_of_leader, last_of_leader)
        state.log_sizes.append(last.index, size_bytes)
        state.log_times.append(entries, index_of(state.committed))
        io_id = state.io.submit_entries(entries.first.index, last, size_bytes, now)
        parts.output.push(AppendInputEntries(io_id, entries))
        return _memberships(entries) if entries.kind in (MEMBERSHIP, MIXED) else []

    def truncate(self, since: int, now: float) -> bool:
        """Remove ``since`` and everything after it; return whether that changed the effective membership.

        Raises: CommitContradicted if ``since`` is at or below the commit index, which stops the node.
        """
        self.cut(since, now)
        return self._parts.state.membership.truncate(since)

    def cut(self, since: int, now: float) -> None:
        """Remove the entry at index ``since`` and all later ones. Unlike :meth:`truncate`, leave it to the caller to
        update the memberships."""
        state = self._parts.state
        if since <= index_of(state.committed):
            raise CommitContradicted(
                f"truncation at {since} below committed {state.committed}, of which this may be the only copy"
            )
        if since > state.log.last_index:
            return
        state.log.truncate(since)
        state.log_sizes.truncate(since)
        state.log_times.truncate(since)
        io_id = state.io.submit_truncate(since, state.log.last, now)
        self._parts.output.push(DeleteConflictLog(io_id, since))
        if index_of(state.accepted) >= since:
            state.accepted = state.log.last

    def purge(self, upto: LogId, now: float) -> None:
        """Remove everything up to ``upto``."""
        state = self._parts.state
        assert upto.index > index_of(state.log.purged), f"{upto} is purged already, up to {state.log.purged}"
        state.log_sizes.purge(upto.index, is_all=upto.index >= state.log.last_index)
        state.log.purge(upto)
        io_id = state.io.submit_purge(upto, now)
        self._parts.output.push(PurgeLog(io_id, upto))


def _memberships(entries: Entries) -> list[StoredMembership]:
    """The memberships among ``entries``, in order."""
    found = [entry for entry in entries if entry.kind == MEMBERSHIP]
    return [StoredMembership(entry.log_id, decode_membership(entry.payload)) for entry in found]
