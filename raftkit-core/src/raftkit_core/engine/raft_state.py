"""The Raft state of a node, in memory so that the engine decides without IO.

It is the state as if every emitted command were done; :mod:`.io_state` tracks what is durable.

Invariants: ``purged ≤ committed ≤ last_log_id`` and ``submitted ≤ committed`` (see :meth:`RaftState.check`). ``purged``
is at most the snapshot's end, or what a durable machine has applied.
"""

from raftkit_core.engine.io_state import IoState
from raftkit_core.engine.log_id_list import LogIdList
from raftkit_core.engine.log_sizes import LogSizes
from raftkit_core.engine.log_times import LogTimes
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.errors import CommitContradicted
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.metrics import ServerState
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import ZERO_LEADER_ID, ZERO_VOTE, LeaderId, Vote


class RaftState:
    """Raft state of one node. Times are seconds of the node's monotonic clock."""

    __slots__ = (
        "accepted",
        "accepted_under",
        "applied",
        "committed",
        "election_deadline",
        "hold_until",
        "io",
        "largest_lease_ms",
        "last_contact",
        "leader_committed",
        "lease_io",
        "log",
        "log_sizes",
        "log_times",
        "membership",
        "revision",
        "server_state",
        "snapshot",
        "submitted",
        "vote",
        "vote_io",
    )

    def __init__(
        self,
        *,
        vote: Vote = ZERO_VOTE,
        log: LogIdList | None = None,
        committed: LogId | None = None,
        applied: LogId | None = None,
        membership: MembershipState | None = None,
        snapshot: SnapshotMeta | None = None,
        last_time_ms: int = 0,
        largest_lease_ms: int = 0,
        log_sizes: LogSizes | None = None,
        log_times: LogTimes | None = None,
    ) -> None:
        self.vote = vote
        self.vote_io = 0
        """The number of the log write that makes ``vote`` durable. Responses that depend on the vote wait for that
        write."""
        self.log = LogIdList() if log is None else log
        self.committed = committed
        self.submitted = applied
        """Last entry passed to the state machine."""
        self.applied = applied
        """Last entry applied by the state machine."""
        self.membership = MembershipState() if membership is None else membership
        self.snapshot = snapshot
        self.io = IoState(self.log.last)
        self.server_state = ServerState.LEARNER
        self.revision = 0
        """A change counter. It grows whenever the vote, the role or the membership may have changed."""
        self.log_times = LogTimes(last_time_ms) if log_times is None else log_times
        self.accepted: LogId | None = None
        """The last log id known to match the log of the leader ``accepted_under``; a follower commits no further."""
        self.accepted_under: LeaderId = ZERO_LEADER_ID
        self.last_contact: float | None = None
        self.leader_committed: LogId | None = None
        """The leader's commit index, as of its last message. Only for monitoring: this log may lack that entry."""
        self.election_deadline = 0.0
        self.hold_until = 0.0
        """Until this time, the node grants no vote and starts no campaign, because it has acknowledged a leader's
        lease."""
        self.largest_lease_ms = largest_lease_ms
        self.lease_io = 0
        self.log_sizes = LogSizes(index_of(self.log.purged)) if log_sizes is None else log_sizes

    @property
    def last_log_id(self) -> LogId | None:
        return self.log.last

    @property
    def last_time_ms(self) -> int:
        """The timestamp of the last entry, in cluster time. A new leader continues from it."""
        return self.log_times.last_ms

    @property
    def is_pristine(self) -> bool:
        """Whether this node has never voted or held an entry."""
        return self.log.last is None and self.vote == ZERO_VOTE

    @property
    def has_usable_snapshot(self) -> bool:
        """Whether there is a snapshot that the log reaches back to."""
        return self.snapshot is not None and index_of(self.snapshot.last_log_id) >= index_of(self.log.purged)

    def has_log_id(self, log_id: LogId) -> bool:
        """Whether this log holds ``log_id``. True for every committed one, since committed entries are the same
        everywhere."""
        committed = self.committed
        if committed is not None and log_id.index <= committed.index:
            known = self.log.get(log_id.index)
            # If a log id contradicts a committed entry, some node has lost data. Stop instead of overwriting the entry.
            if known is not None and known != log_id:
                raise CommitContradicted(f"{log_id} contradicts committed {known}, of which this may be the only copy")
            return True
        return self.log.get(log_id.index) == log_id

    def accept(self, leader_id: LeaderId, log_id: LogId | None) -> None:
        """Record that this log matches that of the leader ``leader_id`` up to ``log_id``. The recorded position only
        rises under one leader, and is replaced when the leader changes."""
        accepted = self.accepted
        if self.accepted_under != leader_id:
            self.accepted_under = leader_id
            self.accepted = log_id
        elif accepted is None or (log_id is not None and log_id > accepted):
            self.accepted = log_id

    def check(self) -> None:
        """Assert that only committed entries were purged or passed to the state machine, and that the commit index is
        not beyond the end of the log."""
        committed = index_of(self.committed)
        assert index_of(self.log.purged) <= max(committed, -1), f"purged {self.log.purged} beyond {self.committed}"
        assert committed <= self.log.last_index, f"committed {self.committed} beyond the log {self.log.last}"
        assert index_of(self.submitted) <= committed, f"applied {self.submitted} beyond committed {self.committed}"
