"""The cluster times from which a new leader counts the long leases of ``kv/1``. Each is an upper bound.

The ids of leases grow with the log. So one *mark* dates all leases up to its id that no earlier mark dates. Only a
lease that was kept alive has a time of its own, its *renewal*. ``services/leases/dating.py`` writes both.
"""

from collections.abc import Mapping

from raftkit_core.system.commands import DateLeases
from raftkit_core.system.lease_times import LeaseTimes

LEASE_RECORD = b"lease/"
_CLUSTER_RECORD = LEASE_RECORD + b"cluster"
STEP_DATES = 2000
"""Other tasks may run after this many dates."""


class LeaseDates:
    """The dates hold only in the cluster ``cluster_id``, because a restored one may lack later renewals."""

    def __init__(self, records: Mapping[bytes, bytes]) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        """The records that have changed since the system machine has last cleared this."""
        self.cluster_id = ""
        self.marks = LeaseTimes(LEASE_RECORD + b"m", self.changes)
        self.renewals = LeaseTimes(LEASE_RECORD + b"r", self.changes)
        for key, value in records.items():
            self.load(key, value)

    def __len__(self) -> int:
        return len(self.marks) + len(self.renewals)

    def load(self, key: bytes, value: bytes) -> None:
        if key == _CLUSTER_RECORD:
            self.cluster_id = value.decode(errors="replace")
        for times in (self.marks, self.renewals):
            if key.startswith(times.prefix):
                times.insert(int.from_bytes(key[len(times.prefix) :]), int.from_bytes(value))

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

    def cluster_record(self) -> dict[bytes, bytes]:
        return {_CLUSTER_RECORD: self.cluster_id.encode()} if self.cluster_id else {}

    def records(self) -> dict[bytes, bytes]:
        return self.cluster_record() | dict(self.marks.records()) | dict(self.renewals.records())
