"""Messages between peers. A response carries the id of its sender's stored data (the store id). It does not count if
the membership records another id for that node, because the node's data was then lost or replaced."""

from collections.abc import Sequence

import msgspec

from raftkit_core.types.entry import Entry
from raftkit_core.types.ids import PROTOCOL_MAX, PROTOCOL_MIN, NodeId
from raftkit_core.types.levels import CodeLevels
from raftkit_core.types.log_id import LogId
from raftkit_core.types.skips import SkipReport
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import Vote


class HelloRequest(msgspec.Struct, frozen=True, array_like=True):
    """The handshake: the first message on every connection, sent once for each Raft group that uses the connection.

    ``target_store_id`` is the store id (the id of a node's stored data) that the sender's membership records for the
    target. It is ``""`` if the target is a member without a recorded id, and None if the target is not a member. A node
    that has never voted or stored an entry joins ``cluster_id`` at the first hello that names its node id *and* its
    store id (or ``""``). If another store id is named, the target has lost its data and must rejoin. ``start`` is a
    random name of the sending process (16 hex digits); "" if it sends none.
    """

    cluster: str
    cluster_id: str | None
    group: str
    node_id: NodeId
    store_id: str
    target_node_id: NodeId
    target_store_id: str | None
    single_term_leader: bool
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX
    start: str = ""
    levels: dict[str, CodeLevels] = {}
    skipped: tuple[LogId, ...] = ()
    """Log ids of the commands that crash the state machine, as marked with ``raftkit storage skip``."""
    skips: SkipReport | None = None


class HelloResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to the handshake (:class:`HelloRequest`), with the identity of the responding node. ``start`` is a
    random id of its process."""

    cluster: str
    cluster_id: str | None
    group: str
    node_id: NodeId
    store_id: str
    single_term_leader: bool
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX
    start: str = ""
    levels: dict[str, CodeLevels] = {}
    skips: SkipReport | None = None


class AppendEntriesRequest(msgspec.Struct, frozen=True, gc=False):
    """Replicates the entries after ``prev_log_id``; the list may be empty (Raft paper, section 5.3). The receiver then
    grants no vote for ``lease_ms``."""

    vote: Vote
    prev_log_id: LogId | None
    entries: Sequence[Entry]
    leader_commit: LogId | None
    lease_ms: int


class HeartbeatRequest(msgspec.Struct, frozen=True, array_like=True):
    """An append request without entries, sent independently of replication. ``prev_log_id`` is the last log id that is
    known to match the follower's log.

    If ``reverted_store_id`` is the id of the receiver's stored data, the receiver has lost entries that it had
    acknowledged (``LogReversion``). It must stop and never use that data again.
    """

    vote: Vote
    prev_log_id: LogId | None
    leader_commit: LogId | None
    lease_ms: int
    reverted_store_id: str | None = None


class Success(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """The follower has accepted the leader, and its log matches the leader's up to ``matching``. Both facts are
    durable."""

    store_id: str
    matching: LogId | None


class Conflict(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The follower's log does not contain the request's ``prev_log_id``, whose index is ``index``. ``last_log_id`` is
    the end of the follower's log."""

    store_id: str
    index: int
    last_log_id: LogId | None


class HigherVote(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The request was refused because the responder has accepted another term or leader, ``vote``, which the sender
    cannot supersede."""

    store_id: str
    vote: Vote


class Busy(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The follower has durably accepted the leader, but cannot take entries now: it is installing a snapshot, or its
    disk is behind. The leader retries later and leaves the follower's replication progress unchanged."""

    store_id: str


AppendEntriesResponse = Success | Conflict | HigherVote | Busy


class VoteRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a vote (Raft paper, section 5.2). In a leadership transfer, ``transfer_of`` contains the old leader's
    term and node id, which allows that leader's followers to vote before its lease expires."""

    vote: Vote
    last_log_id: LogId | None
    transfer_of: Vote | None = None


class VoteResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a vote request. ``granted`` counts only if ``vote`` contains the term and node id of the
    candidate's current campaign."""

    store_id: str
    vote: Vote
    granted: bool
    last_log_id: LogId | None


class InstallSnapshotRequest(msgspec.Struct, frozen=True):
    """Announces a snapshot. The snapshot's bytes are sent separately, and an interrupted transfer can resume at an
    offset."""

    vote: Vote
    meta: SnapshotMeta


class InstallSnapshotResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a snapshot transfer. If ``vote`` (the responder's term and leader) is greater than the request's,
    the snapshot was refused. Otherwise the snapshot is durable and restored."""

    store_id: str
    vote: Vote


class TransferLeaderRequest(msgspec.Struct, frozen=True, array_like=True):
    """The leader asks the target to start an election at once, provided that the target's log is durable up to
    ``last_log_id``. ``vote`` contains the leader's term and node id.

    ``sessions_left_ms``: the remaining time to live of client sessions, by id.
    ``begun_timer``: the number of a timer that the leader has marked as begun, and has not died of.
    """

    vote: Vote
    last_log_id: LogId | None
    sessions_left_ms: dict[int, int] = {}
    begun_timer: int | None = None


class TransferLeaderResponse(msgspec.Struct, frozen=True, array_like=True):
    store_id: str
    accepted: bool


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True):
    """A follower asks the leader for a log id that makes its local read linearizable."""

    policy: str
    timeout_ms: int


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True):
    read_log_id: LogId | None


class ForwardRequest(msgspec.Struct, frozen=True, omit_defaults=True, array_like=True):
    """A forwarded operation: its name, and its argument as MessagePack.

    Forwarded once at most: a receiver that does not lead returns ``ForwardToLeader``. ``timeout_ms`` is the remaining
    time.
    """

    operation: str
    body: bytes
    timeout_ms: int
    set_fields: list[str] = []
    """The fields of a service's operation that differ from their defaults. The receiver must know them all."""


class ForwardResponse(msgspec.Struct, frozen=True, array_like=True):
    """The operation's result as MessagePack. A failure is sent as the transport's error response instead."""

    body: bytes


__all__ = [
    "AppendEntriesRequest",
    "AppendEntriesResponse",
    "Busy",
    "Conflict",
    "ForwardRequest",
    "ForwardResponse",
    "HeartbeatRequest",
    "HelloRequest",
    "HelloResponse",
    "HigherVote",
    "InstallSnapshotRequest",
    "InstallSnapshotResponse",
    "ReadIndexRequest",
    "ReadIndexResponse",
    "Success",
    "TransferLeaderRequest",
    "TransferLeaderResponse",
    "VoteRequest",
    "VoteResponse",
]
