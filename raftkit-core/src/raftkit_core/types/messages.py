"""Messages between peers. A response carries its sender's store id, and counts only if the membership names that
store."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raftkit_core.types.entry import Entry
from raftkit_core.types.ids import PROTOCOL_MAX, PROTOCOL_MIN, NodeId
from raftkit_core.types.levels import CodeLevels
from raftkit_core.types.log_id import LogId
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import Vote


class HelloRequest(msgspec.Struct, frozen=True, array_like=True):
    """The first message of every connection, for each group.

    ``target_store_id`` is the store that the sender's membership names for the target. It is ``""`` if the target is a
    member that is not bound to a store, and None if the target is not a member. A pristine node joins ``cluster_id`` at
    the first hello that names its node id *and* its store id (or ``""``). If another store is named, the target has
    lost its data and must rejoin. ``start`` is a random name of the sending process (16 hex digits); "" if it sends
    none.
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
    """Entries in the sender's log that ``raftkit storage skip`` has marked."""


class HelloResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a hello, with the identity of the target. ``start`` is a random id of the responding process."""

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

    ``reverted_store_id`` tells the store with that id that it has lost acknowledged entries (``LogReversion``) and must
    retire.
    """

    vote: Vote
    prev_log_id: LogId | None
    leader_commit: LogId | None
    lease_ms: int
    reverted_store_id: str | None = None


class Success(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """The vote and every accepted entry up to ``matching`` are durable."""

    store_id: str
    matching: LogId | None


class Conflict(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The log does not hold the request's prev log id (``index``). ``last_log_id`` is the end of this node's log."""

    store_id: str
    index: int
    last_log_id: LogId | None


class HigherVote(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The request was refused because the responder has accepted ``vote``, which the request's vote cannot replace."""

    store_id: str
    vote: Vote


class Busy(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The responder has durably accepted the vote, but not the entries. The leader retries later and leaves the
    follower's replication progress unchanged."""

    store_id: str


AppendEntriesResponse = Success | Conflict | HigherVote | Busy


class VoteRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a vote (Raft paper, section 5.2). After a leadership transfer, ``transfer_of`` is the old leader's
    vote."""

    vote: Vote
    last_log_id: LogId | None
    transfer_of: Vote | None = None


class VoteResponse(msgspec.Struct, frozen=True, array_like=True):
    """The response to a vote request. ``granted`` counts only if ``vote`` equals the candidate's vote."""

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
    """A ``vote`` greater than the request's is a refusal. Otherwise the snapshot is durable and restored."""

    store_id: str
    vote: Vote


class TransferLeaderRequest(msgspec.Struct, frozen=True, array_like=True):
    """The leader of ``vote`` asks the target to campaign at once if it holds ``last_log_id`` durably.

    ``sessions_left_ms``: the remaining time to live of client sessions, by id.
    """

    vote: Vote
    last_log_id: LogId | None
    sessions_left_ms: dict[int, int] = {}


class TransferLeaderResponse(msgspec.Struct, frozen=True, array_like=True):
    store_id: str
    accepted: bool


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True):
    """A follower asks the leader for a log id that makes its local read linearizable."""

    policy: str
    timeout_ms: int


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True):
    read_log_id: LogId | None


class ForwardRequest(msgspec.Struct, frozen=True, array_like=True):
    """A forwarded operation: its name, and its argument as MessagePack.

    Forwarded once at most: a receiver that does not lead returns ``ForwardToLeader``. ``timeout_ms`` is the remaining
    time.
    """

    operation: str
    body: bytes
    timeout_ms: int


class ForwardResponse(msgspec.Struct, frozen=True, array_like=True):
    """The operation's result as MessagePack. A failure is sent as the transport's error response instead."""

    body: bytes


__all__ = [
    "ForwardResponse",
    "HelloRequest",
    "HelloResponse",
    "InstallSnapshotRequest",
    "InstallSnapshotResponse",
    "ReadIndexResponse",
    "TransferLeaderResponse",
    "VoteResponse",
]
