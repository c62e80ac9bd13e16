"""Lets the log of a restored or recovered cluster continue far ahead of the cluster that its data came from.

Revisions are log indexes. The former cluster may have used indexes that this data lacks, and clients still hold them,
in watches and in ``if_revision``. So the first node labels its state with an index that the wall clock gives, which no
cluster has reached by writing. That index also tells every later leader when the cluster began.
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
"""More than any cluster writes."""
JUMP_MIN = 2**40
"""The jump if the wall clock is behind the log. No cluster that has not jumped gets this far."""
CLOCK_INDEX_MAX = 3 * 2**50
"""A fencing token is an index plus a base of at most 2**52, and JSON numbers are exact below 2**53."""


def index_after_jump(last_index: int, wall: float) -> int:
    by_clock = min(int(wall * INDEXES_PER_SECOND), CLOCK_INDEX_MAX)
    return by_clock if by_clock > max(last_index, JUMP_MIN) else last_index + JUMP_MIN


def jumped_at(index: int) -> float | None:
    """The wall time of the jump before ``index``, or a little later; None if there was no jump."""
    return index / INDEXES_PER_SECOND if index >= JUMP_MIN else None


def may_jump(identity: StoreIdentity, state: RaftState) -> bool:
    """Only the sole voter may, and only with its own store: a copy may belong to a cluster that has gone on."""
    membership = state.membership.effective.membership
    return (
        tuple(membership.voter_ids) == (identity.node_id,)
        and membership.nodes[identity.node_id].store_id == identity.store_id
        and state.applied == state.log.last
    )


async def publish_ahead(
    worker: StateMachineWorker, snapshots: RaftSnapshotStorage, identity: StoreIdentity, wall: float
) -> None:
    """Publish the applied state as a snapshot at the new index. Recovery then purges the log up to it."""
    assert worker.applied is not None, "a cluster has at least its membership"
    ahead = LogId(worker.applied.leader_id, index_after_jump(worker.applied.index, wall))
    meta = SnapshotMeta(ahead, worker.membership, f"{ahead.term:x}-{ahead.index:x}", worker.system.time_ms)
    header = SnapshotHeader.of(meta, cluster_id=identity.cluster_id, machine=worker.machine.name)
    await write_snapshot(snapshots, meta, header, worker.system.encode(), worker.machine.snapshot())
