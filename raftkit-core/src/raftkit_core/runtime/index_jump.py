"""Makes the log index jump far ahead when a cluster is restored or recovered, so that no index is used twice.

Clients see log indexes as revisions, and use them in watches and in ``if_revision``. The former cluster may have got
further than the restored data, and clients may still hold its revisions. So the first node continues at an index
derived from the wall clock, which is higher than any cluster gets by writing. Later leaders can also tell from the
index when the cluster was created.

The index only ever jumps forward, and only on a node that is the sole voter or pinned (``engine/handlers/restore.py``).
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack

from raftkit_core.engine.raft_state import RaftState
from raftkit_core.runtime.snapshots import write_snapshot
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.state_machine.capture import captured
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotHeader, read_snapshot
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import JUMP_MIN, LogId, index_of
from raftkit_core.types.membership import Membership, StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta

INDEXES_PER_SECOND = 2**20
"""Log indexes for each second of wall time; more than any cluster writes in a second."""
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
    return _is_sole_voter(identity, state.membership.effective.membership) and state.applied == state.log.last


def _is_sole_voter(identity: StoreIdentity, membership: Membership) -> bool:
    return (
        tuple(membership.voter_ids) == (identity.node_id,)
        and membership.nodes[identity.node_id].store_id == identity.store_id
    )


async def jump_before_loading(
    storage: RaftLogStorage,
    snapshots: RaftSnapshotStorage,
    machine: RaftStateMachine,
    identity: StoreIdentity,
    wall: Callable[[], float],
) -> bool:
    """If the snapshot is all that the node has, as after a restore, copy it to the target of the jump, so that the
    machine loads it only once. Returns whether that was done."""
    if not identity.needs_index_jump or (saved := await snapshots.current()) is None:
        return False
    has_later_entries = index_of((await storage.read_state()).last_log_id) > index_of(saved.last_log_id)
    has_own_data = machine.durable and (await machine.applied_state()).applied is not None
    if has_later_entries or has_own_data or not _is_sole_voter(identity, saved.membership.membership):
        return False
    source = await snapshots.source()
    assert source is not None, "it is current"

    async def until_closed(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for chunk in chunks:
            yield chunk
        await readers.aclose()  # Windows cannot replace an open file

    async with AsyncExitStack() as readers:
        readers.push_async_callback(source.close)
        reader = await read_snapshot(source.open(0))
        system = SystemMachine()
        system.restore(reader.system)
        meta = _jump(saved.last_log_id, saved.membership, system, wall())
        header = SnapshotHeader.of(meta, cluster_id=identity.cluster_id, machine=reader.header.machine)
        await write_snapshot(snapshots, meta, header, system.encode(), until_closed(reader.machine_chunks()))
    return True


async def publish_ahead(
    worker: StateMachineWorker, snapshots: RaftSnapshotStorage, identity: StoreIdentity, wall: float
) -> None:
    """Save the applied state as a snapshot whose last index is the target of the jump. Recovery then purges the log up
    to that index, so that new entries follow it."""
    meta = _jump(worker.applied, worker.membership, worker.system, wall)
    header = SnapshotHeader.of(meta, cluster_id=identity.cluster_id, machine=worker.machine.name)
    async with captured(worker.machine) as chunks:
        await write_snapshot(snapshots, meta, header, worker.system.encode(), chunks)


def _jump(last: LogId | None, membership: StoredMembership, system: SystemMachine, wall: float) -> SnapshotMeta:
    """Adjust ``system``, and describe the snapshot at the target of the jump."""
    assert last is not None, "a cluster has at least its membership"
    ahead = LogId(last.leader_id, index_after_jump(last.index, wall))
    system.keep_tokens_after_jump(ahead.index - last.index)
    return SnapshotMeta(ahead, membership, f"{ahead.term:x}-{ahead.index:x}", system.time_ms)
