"""The cluster times from which a new leader counts the long leases of ``kv/1``. Each is an upper bound.

The ids of leases grow with the log. So one *mark* dates all leases up to its id that no earlier mark dates. Only a
lease that was kept alive has a time of its own, its *renewal*. ``services/lease_dating.py`` writes both.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftkit_core.system.commands import DateLeases

LEASE_RECORD = b"lease/"
_CLUSTER_RECORD = LEASE_RECORD + b"cluster"


class _Times(dict[int, int]):
    """Times in milliseconds, by the id of a lease. Each is a record, with both numbers in eight bytes."""

    def __init__(self, prefix: bytes, records: Mapping[bytes, bytes], changes: dict[bytes, bytes | None]) -> None:
        super().__init__(
            (int.from_bytes(key[len(prefix) :]), int.from_bytes(value))
            for key, value in records.items()
            if key.startswith(prefix)
        )
        self._prefix = prefix
        self._changes = changes

    def store(self, lease_id: int, time_ms: int) -> None:
        self[lease_id] = time_ms
        self._changes[self._prefix + lease_id.to_bytes(8)] = time_ms.to_bytes(8)

    def delete(self, *lease_ids: int) -> None:
        for lease_id in lease_ids:
            if self.pop(lease_id, None) is not None:
                self._changes[self._prefix + lease_id.to_bytes(8)] = None

    def records(self) -> dict[bytes, bytes]:
        return {self._prefix + lease_id.to_bytes(8): self[lease_id].to_bytes(8) for lease_id in sorted(self)}


class LeaseDates:
    """The dates hold only in the cluster ``cluster_id``, because a restored one may lack later renewals."""

    def __init__(self, records: Mapping[bytes, bytes]) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        """The records that have changed since the system machine has last cleared this."""
        self.cluster_id = records.get(_CLUSTER_RECORD, b"").decode(errors="replace")
        self.marks = _Times(LEASE_RECORD + b"m", records, self.changes)
        self.renewals = _Times(LEASE_RECORD + b"r", records, self.changes)

    def apply(self, command: DateLeases, time_ms: int) -> None:
        if command.cluster_id != self.cluster_id:
            self.cluster_id = command.cluster_id
            self.changes[_CLUSTER_RECORD] = command.cluster_id.encode() or None
            self.marks.delete(*self.marks)
            self.renewals.delete(*self.renewals)
        if command.mark and command.mark not in self.marks:
            self.marks.store(command.mark, time_ms)
        if command.renewed:
            self.renewals.store(command.renewed, max(time_ms + command.ahead_ms, self.renewals.get(command.renewed, 0)))
        self.marks.delete(*command.unused_marks)
        self.renewals.delete(*command.unused_renewals)

    def records(self) -> dict[bytes, bytes]:
        cluster = {_CLUSTER_RECORD: self.cluster_id.encode()} if self.cluster_id else {}
        return cluster | self.marks.records() | self.renewals.records()
