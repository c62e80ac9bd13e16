"""Makes the log index jump far ahead when a cluster is restored or recovered, so that no index is used twice.

Clients see log indexes as revisions, and use them in watches and in ``if_revision``. The former cluster may have got
further than the restored data, and clients may still hold its revisions. So the first node continues at an index
derived from the wall clock, which is higher than any cluster gets by writing. Later leaders can also tell from the
index when the cluster was created.

The index only ever jumps forward, and only on a node that is the sole voter.
"""

from __future__ import annotations

from raftkit_core.engine.raft_state import RaftState
from raftkit_core.runtime.snapshots import write_snapshot
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotHeader
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId
from raftkit_core.types.snapshot import SnapshotMeta

INDEXES_PER_SECOND = 2**20
"""Log indexes for each second of wall time; more than any cluster writes in a second."""
JUMP_MIN = 2**40
"""Size of the jump if the index derived from the wall clock is too low. No cluster writes this many entries, so an
index of at least this value shows that the log has jumped."""
CLOCK_INDEX_MAX = 3 * 2**50
"""The largest index taken from the wall clock. The id of a lease is an index plus a base below 2**52, and must stay
below 2**53 to be exact in JSON."""


def index_after_jump(last_index: int, wall: float) -> int:
    by_clock = min(int(wall * INDEXES_PER_SECOND), CLOCK_INDEX_MAX)
    return by_clock if by_clock > max(last_index, JUMP_MIN) else last_index + JUMP_MIN


def jumped_at(index: int) -> float | None:
    """The approximate wall time at which the log jumped ahead, derived from a later ``index``. The result may be
    slightly late. Returns None if the log has not jumped."""
    return index / INDEXES_PER_SECOND if index >= JUMP_MIN else None


def may_jump(identity: StoreIdentity, state: RaftState) -> bool:
    """Whether this node may jump its log index: it must be the sole voter, its storage must have the id that the
    membership records for it, and it must have applied its whole log. The storage id is checked because copied data may
    belong to a cluster that is still running."""
    membership = state.membership.effective.membership
    return (
        tuple(membership.voter_ids) == (identity.node_id,)
        and membership.nodes[identity.node_id].store_id == identity.store_id
        and state.applied == state.log.last
    )


async def publish_ahead(
    worker: StateMachineWorker, snapshots: RaftSnapshotStorage, identity: StoreIdentity, wall: float
) -> None:
    """Save the applied state as a snapshot whose last index is the target of the jump. Recovery then purges the log up
    to that index, so that new entries follow it."""
    assert worker.applied is not None, "a cluster has at least its membership"
    ahead = LogId(worker.applied.leader_id, index_after_jump(worker.applied.index, wall))
    worker.system.keep_tokens_after_jump(ahead.index - worker.applied.index)
    meta = SnapshotMeta(ahead, worker.membership, f"{ahead.term:x}-{ahead.index:x}", worker.system.time_ms)
    header = SnapshotHeader.of(meta, cluster_id=identity.cluster_id, machine=worker.machine.name)
    await write_snapshot(snapshots, meta, header, worker.system.encode(), worker.machine.snapshot())
