"""Metrics and events of a node."""

from enum import Enum

import msgspec

from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.vote import ZERO_VOTE, Vote


class ServerState(Enum):
    """Role of a node. A node is leader only after it has won an election in the running process; having been leader
    before a restart is not enough."""

    LEARNER = "learner"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    SHUTDOWN = "shutdown"


class PeerMetrics(msgspec.Struct, frozen=True):
    """The replication status of one peer, as the leader sees it.

    ``lag`` counts entries behind the leader's last; ``last_contact_ms`` is the age of its last response (None: never).
    """

    matching: LogId | None = None
    lag: int = 0
    state: str = "probe"
    last_contact_ms: int | None = None
    last_error: str | None = None


class RaftMetrics(msgspec.Struct, frozen=True):
    """All metrics at one moment. Each log position is already durable, except ``last_log_id`` and ``committed``."""

    id: NodeId = ""
    running: bool = True
    fatal: str | None = None
    state: ServerState = ServerState.LEARNER
    current_term: int = 0
    vote: Vote = ZERO_VOTE
    current_leader: NodeId | None = None
    last_log_id: LogId | None = None
    flushed: LogId | None = None
    committed: LogId | None = None
    last_applied: LogId | None = None
    snapshot: LogId | None = None
    purged: LogId | None = None
    membership: StoredMembership = StoredMembership()
    committed_membership: StoredMembership = StoredMembership()
    replication: dict[NodeId, PeerMetrics] | None = None
    millis_since_quorum_ack: int | None = None
    millis_since_leader_contact: int | None = None
    cluster_id: str | None = None
    needs_rejoin: str | None = None
    pending_writes: int = 0

    @property
    def last_log_index(self) -> int | None:
        return None if self.last_log_id is None else self.last_log_id.index

    @property
    def applied_index(self) -> int | None:
        return None if self.last_applied is None else self.last_applied.index


class RaftDataMetrics(msgspec.Struct, frozen=True):
    """The metrics that change with every write."""

    last_log_id: LogId | None = None
    committed: LogId | None = None
    last_applied: LogId | None = None
    snapshot: LogId | None = None
    purged: LogId | None = None
    replication: dict[NodeId, PeerMetrics] | None = None
    millis_since_quorum_ack: int | None = None


class RaftServerMetrics(msgspec.Struct, frozen=True):
    """The metrics that change with elections and membership changes."""

    id: NodeId = ""
    vote: Vote = ZERO_VOTE
    state: ServerState = ServerState.LEARNER
    current_leader: NodeId | None = None
    membership: StoredMembership = StoredMembership()


class NodeEvent(msgspec.Struct, frozen=True):
    """An event on a node. ``number`` grows with every event, even across restarts.

    ``kind``: role, leader, election, membership, snapshot, stall, divergence, space, damage, autopilot, peer, overload,
    limit or fatal. ``at_ms`` is the node's own wall clock.
    """

    number: int
    at_ms: int
    term: int
    kind: str
    message: str


class NodeCounters(msgspec.Struct):
    """Event counts since the process started."""

    elections_started: int = 0
    elections_won: int = 0
    elections_lost: int = 0
    leader_changes: int = 0
    snapshots: int = 0
    storage_stalls: int = 0
    plugin_stalls: int = 0
    autopilot_steps: int = 0
    announcements_refused: int = 0
    repairs: int = 0


METHOD_BOUNDS = (0.0001, 0.001, 0.01, 0.05, 0.25, 1.0, 10.0)
"""The upper bounds of ``MethodStats.buckets``, in seconds."""


class MethodStats(msgspec.Struct, kw_only=True):
    """The runs of one method of a replicated class on one node, since that node has started."""

    name: str
    kind: str
    """``command`` or ``query``."""
    calls: int = 0
    refusals: int = 0
    """The calls that the method has refused with an exception of its own."""
    failures: int = 0
    """The calls that raised an unexpected exception, took too long, or changed too much."""
    last_failure: str | None = None
    """Such as ``KeyError at shop.py:12``."""
    seconds: float = 0.0
    longest_seconds: float = 0.0
    buckets: list[int] = msgspec.field(default_factory=lambda: [0] * (len(METHOD_BOUNDS) + 1))
    """The number of calls by duration. The last bucket counts those above all ``METHOD_BOUNDS``."""
    stuck: int = 0
    """The calls that still run although nobody waits for them."""
    runs_in: str = ""
    """Where the node runs a call now: ``loop`` for its event loop, or ``thread`` if the method is slow, or not yet
    known to be quick. Empty before the first call."""


class IndexStats(msgspec.Struct, frozen=True, kw_only=True):
    """One declared index of a replicated class on one node."""

    name: str
    attribute: str
    """The dict whose records it sorts."""
    is_unique: bool = False
    entries: int = 0
    duplicates: int = 0
    """The entries of a unique index that repeat the value of another one."""
    left_out: int = 0
    """The records that the index lacks because one of its lambdas raises for them."""


__all__ = [
    "METHOD_BOUNDS",
    "IndexStats",
    "MethodStats",
    "NodeCounters",
    "NodeEvent",
    "PeerMetrics",
    "RaftDataMetrics",
    "RaftMetrics",
    "RaftServerMetrics",
]
