"""The commands that the engine emits and the runtime runs.

The engine does no IO, so it describes each action as an immutable value. Log commands (``SaveVote``, ``SaveLease``,
``AppendInputEntries``, ``DeleteConflictLog``, ``PurgeLog``) are written in the order of emission and wait for nothing
else. No other command may run before the log write ``when`` is flushed (0: run at once).
"""

from typing import Any, ClassVar, TypeAlias

import msgspec

from raftkit_core.types.entry import Entries
from raftkit_core.types.ids import IoId, NodeId, RequestId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Node
from raftkit_core.types.messages import TransferLeaderRequest, VoteRequest
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import Vote


class SaveVote(msgspec.Struct, frozen=True, gc=False):
    """Write this node's vote (its term, and the node that it voted for or follows) durably (``LogBatch.vote``)."""

    when: ClassVar[IoId] = 0
    io_id: IoId
    vote: Vote


class SaveLease(msgspec.Struct, frozen=True, gc=False):
    """Save the duration of the longest leader lease that this node has accepted (``save_identity``). After a restart
    the node grants no vote for that long, so that a leader's lease stays valid."""

    when: ClassVar[IoId] = 0
    io_id: IoId
    lease_ms: int


class AppendInputEntries(msgspec.Struct, frozen=True, gc=False):
    """Append entries to the stored log (``LogBatch.entries``)."""

    when: ClassVar[IoId] = 0
    io_id: IoId
    entries: Entries


class DeleteConflictLog(msgspec.Struct, frozen=True, gc=False):
    """Remove the entry at index ``since`` and all later ones from the stored log (``LogBatch.truncate_since``). Clients
    that wait for the removed entries keep waiting, because another leader may still commit those entries."""

    when: ClassVar[IoId] = 0
    io_id: IoId
    since: int


class PurgeLog(msgspec.Struct, frozen=True, gc=False):
    """Remove the entries up to ``upto`` from the stored log (``LogBatch.purge_upto``). After a snapshot was installed,
    ``upto`` may lie beyond the last entry."""

    when: ClassVar[IoId] = 0
    io_id: IoId
    upto: LogId


class SendVote(msgspec.Struct, frozen=True):
    """Ask ``targets`` for their votes (``RaftNetwork.vote``), after this node's own vote is durable."""

    when: IoId
    targets: tuple[NodeId, ...]
    request: VoteRequest


class SendPreVote(msgspec.Struct, frozen=True):
    """Ask ``targets`` whether they would vote for this node (``RaftNetwork.pre_vote``)."""

    when: ClassVar[IoId] = 0
    targets: tuple[NodeId, ...]
    request: VoteRequest


class Replicate(msgspec.Struct, frozen=True, gc=False):
    """Send entries ``(prev_log_id, last_index]`` to ``target`` (``RaftNetwork.append_entries``).

    The entries are sent in order, in as many requests as their size needs. A probe (``single``), which tests where the
    peer's log matches the leader's, is sent as one request, with as many entries as fit. With
    ``last_index == prev_log_id.index`` the request is empty. ``seq`` and ``sent_at`` come back with the response, and
    determine which reads it confirms and how far it extends the lease.
    """

    when: IoId
    period: int
    target: NodeId
    epoch: int
    seq: int
    sent_at: float
    vote: Vote
    prev_log_id: LogId | None
    last_index: int
    leader_commit: LogId | None
    single: bool


class ReplicateSnapshot(msgspec.Struct, frozen=True):
    """Send the current snapshot to ``target`` (``RaftNetwork.install_snapshot``)."""

    when: IoId
    period: int
    target: NodeId
    epoch: int
    seq: int
    sent_at: float
    vote: Vote


class SendHeartbeat(msgspec.Struct, frozen=True):
    """Send a heartbeat to ``peers`` (``RaftNetwork.heartbeat``). Each peer is paired with the last log id at which its
    log is known to match the leader's."""

    when: IoId
    period: int
    peers: tuple[tuple[NodeId, LogId | None], ...]
    seq: int
    sent_at: float
    vote: Vote
    leader_commit: LogId | None
    reverted: tuple[tuple[NodeId, str], ...] = ()
    """Peers that lost entries that they had acknowledged, each with the id of its store (its stored data). The
    heartbeat tells such a peer to stop using that store."""


class ReplicateCommitted(msgspec.Struct, frozen=True, gc=False):
    """Schedule a call of ``on_commit_notice_due``, which sends the new commit index to idle peers.

    The call is delayed a little, because the next append usually delivers the commit index anyway. The engine does not
    emit this command again before that call.
    """

    when: ClassVar[IoId] = 0
    period: int


class ConfirmRead(SendHeartbeat, frozen=True):
    """Send heartbeats that confirm this node's leadership for all reads that arrived before they were sent."""


class SendTransferLeader(msgspec.Struct, frozen=True):
    """Ask ``target`` to start a campaign at once (``RaftNetwork.transfer_leader``)."""

    when: ClassVar[IoId] = 0
    period: int
    target: NodeId
    request: TransferLeaderRequest


class RebuildReplicationStreams(msgspec.Struct, frozen=True):
    """Open a replication stream to each of ``targets`` and close all others, without waiting for a peer."""

    when: ClassVar[IoId] = 0
    period: int
    targets: tuple[tuple[NodeId, Node], ...]


class BecomeLeader(msgspec.Struct, frozen=True, gc=False):
    """This node has won an election. ``vote`` contains its term and node id. ``period`` numbers this leadership, so
    that late responses to an earlier one can be dropped."""

    when: ClassVar[IoId] = 0
    period: int
    vote: Vote


class QuitLeader(msgspec.Struct, frozen=True, gc=False):
    """This node is no longer leader: close the replication streams and cancel the snapshot transfers."""

    when: ClassVar[IoId] = 0
    period: int
    reason: str


class Commit(msgspec.Struct, frozen=True, gc=False):
    """Apply the committed entries ``since..upto``, which are durable here (``RaftStateMachine.apply``).

    The commit index is saved with the next log write (``LogBatch.committed``), not by a write of its own.
    """

    when: ClassVar[IoId] = 0
    since: int
    upto: LogId


class BuildSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Build a snapshot (``RaftStateMachine.snapshot``), then call ``on_snapshot_built``."""

    when: ClassVar[IoId] = 0


class SyncMachine(msgspec.Struct, frozen=True, gc=False):
    """Make what the state machine has applied durable, then call ``on_machine_synced``. Nothing else waits for it."""

    when: ClassVar[IoId] = 0


class RetireStore(msgspec.Struct, frozen=True, gc=False):
    """Stop this node, because it has lost entries that it had acknowledged. First mark its store (its stored data) as
    retired, so that no node starts from that data again."""

    when: ClassVar[IoId] = 0
    reason: str


class InstallSnapshot(msgspec.Struct, frozen=True):
    """Make the received snapshot this node's current one and restore the state machine from it, then call
    ``on_snapshot_installed``."""

    when: ClassVar[IoId] = 0
    request_id: RequestId
    meta: SnapshotMeta


class Respond(msgspec.Struct, frozen=True):
    """Send the response to ``request_id``. If ``under`` is set, the response is dropped unless this node's vote (its
    term and chosen leader) still equals ``under`` at the time of sending."""

    when: IoId
    request_id: RequestId
    response: Any
    under: Vote | None = None


LogCommand: TypeAlias = SaveVote | SaveLease | AppendInputEntries | DeleteConflictLog | PurgeLog
Command: TypeAlias = (
    LogCommand
    | SendVote
    | SendPreVote
    | Replicate
    | ReplicateSnapshot
    | SendHeartbeat
    | ReplicateCommitted
    | ConfirmRead
    | SendTransferLeader
    | RebuildReplicationStreams
    | BecomeLeader
    | QuitLeader
    | Commit
    | BuildSnapshot
    | SyncMachine
    | InstallSnapshot
    | RetireStore
    | Respond
)
