"""Recovers from a lost quorum: one survivor becomes a new cluster.

Data that only the lost nodes had cannot be recovered. This module chooses the survivor with the newest log, reports
what may be lost, and gives the cluster a new id, so that nodes of the old one are refused. A majority of old nodes
could still form the *old* cluster: pass their stores too, so that they are retired (marked as unusable), or make sure
that they never start again.

The new cluster id is saved first, with a flag that keeps the node from starting. The new membership is written after
that. In the other order the survivor would for a moment be a majority of one in the old cluster.
"""

import hashlib
from collections.abc import Sequence
from typing import Protocol

import msgspec

from raftkit_core.errors import IdentityError, StorageError
from raftkit_core.offline.machine import Standing
from raftkit_core.offline.move import UNFINISHED
from raftkit_core.offline.store import OfflineStore, read_log_end, write_log
from raftkit_core.runtime.recovery import fit_log_to_snapshot
from raftkit_core.storage.interface import LogBatch, LogState
from raftkit_core.types.entry import MEMBERSHIP, Entry, encode_membership
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, max_log_id, next_index
from raftkit_core.types.membership import Membership, Node, StoredMembership
from raftkit_core.types.vote import LeaderId, Vote

RECOVERY = f"{UNFINISHED}the recovery of cluster "


class Contender(Protocol):
    """What ``choose_survivor`` must know of a node."""

    @property
    def node_id(self) -> NodeId: ...
    @property
    def cluster_id(self) -> str | None: ...
    @property
    def retired(self) -> str: ...
    @property
    def last_log_id(self) -> LogId | None: ...
    @property
    def committed_index(self) -> int: ...
    @property
    def found_wrong(self) -> tuple[NodeId, ...]: ...


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one stopped node's store, from which the cluster might be recovered. If the snapshot is ahead of the
    log, ``last_log_id`` is that of the snapshot."""

    node_id: NodeId
    location: str
    store_id: str
    cluster_id: str | None
    retired: str
    vote: Vote | None
    last_log_id: LogId | None
    committed: LogId | None
    membership: StoredMembership
    time_ms: int
    found_wrong: tuple[NodeId, ...] = ()
    """The members whose state a majority has found wrong, according to this store."""

    @property
    def committed_index(self) -> int:
        return index_of(self.committed)


class RecoveryPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The changes that ``apply_recovery`` makes."""

    survivor: NodeId
    old_cluster_id: str
    new_cluster_id: str
    entry: Entry
    vote: Vote
    membership: Membership
    kept_uncommitted: int
    """Number of the survivor's entries not known to be committed; they are kept and become committed."""
    missing_voters: tuple[NodeId, ...]
    """Voters whose stored data was not supplied for the recovery. Entries that only these voters had are lost."""
    had_quorum: bool
    """Whether the given stores belong to a majority of the voters. If so, no acknowledged data is lost, and the cluster
    could have been restarted without a recovery."""


async def look(store: OfflineStore, standing: Standing) -> Candidate:
    """Read the vote, log position and membership of a stopped node, so that it can be compared with other survivors.
    Raises: StorageError, StorageCorrupt."""
    snapshot = await store.snapshots.current()
    state = await store.log.read_state()
    end = await read_log_end(store.log, next_index(state.last_purged), state.last_log_id)
    last = state.last_log_id
    if snapshot is not None and not await _holds(store, state, snapshot.last_log_id):
        last = snapshot.last_log_id  # at its next start, the node would also continue from this snapshot
    membership = max([*end.memberships, standing.membership], key=lambda each: index_of(each.log_id))
    record = end.found_wrong or standing.found_wrong
    stores = {node_id: node.store_id for node_id, node in membership.membership.nodes.items()}
    alarms = record.alarms if record.cluster_id == store.identity.cluster_id else ()
    return Candidate(
        node_id=store.identity.node_id,
        location=store.location,
        store_id=store.identity.store_id,
        cluster_id=store.identity.cluster_id,
        retired=store.identity.retired,
        vote=state.vote,
        last_log_id=last,
        committed=max_log_id(state.committed, standing.applied),
        membership=membership,
        time_ms=max(end.time_ms, 0 if snapshot is None else snapshot.time_ms),
        found_wrong=tuple(each.node for store_id, each in alarms if stores.get(each.node, store_id) == store_id),
    )


async def _holds(store: OfflineStore, state: LogState, log_id: LogId | None) -> bool:
    if index_of(log_id) <= index_of(state.last_purged):
        return True
    if index_of(log_id) > index_of(state.last_log_id):
        return False
    found = await store.log.read(index_of(log_id), index_of(log_id) + 1, 0)
    return found[0].log_id == log_id


def choose_survivor[ContenderT: Contender](candidates: Sequence[ContenderT]) -> ContenderT:
    """Return the store with the newest log. Logs are compared as in an election: by the term and leader of the last
    entry, then by its index. A store whose recovery was interrupted is always chosen first. A node whose state
    was found wrong is chosen only if there is no other.

    Raises: IdentityError if the stores belong to different clusters, or none is usable.
    """
    begun = [each for each in candidates if each.retired.startswith(RECOVERY)]
    if begun:
        return begun[0]
    usable = [each for each in candidates if not each.retired and each.last_log_id is not None]
    clusters = sorted({str(each.cluster_id) for each in usable})
    if len(clusters) > 1:
        raise IdentityError(
            f"these stores belong to different clusters: {', '.join(clusters)}", hint="name stores of one cluster only"
        )
    if not usable:
        raise IdentityError(
            "no recovery is possible from these stores: they are empty or retired",
            hint="name the stores of nodes that were members: raftkit recover ID=FOLDER …",
        )
    wrong = found_wrong(usable)
    return max([each for each in usable if each.node_id not in wrong] or usable, key=_rank)


def _rank(each: Contender) -> tuple[LogId | None, int, NodeId]:
    return each.last_log_id, each.committed_index, each.node_id


def found_wrong(candidates: Sequence[Contender]) -> tuple[NodeId, ...]:
    """The nodes whose state a majority has found wrong, according to the newest log."""
    return max((each for each in candidates if each.last_log_id is not None), key=_rank).found_wrong


def plan_recovery(candidates: list[Candidate], *, random_hex: str) -> RecoveryPlan:
    """Choose the survivor, and compute the cluster id, vote and membership entry that make it the only voter of a new
    cluster. Nothing is written.

    Raises: IdentityError; StorageError if the survivor is not a member, or there is no membership.
    """
    survivor = choose_survivor(candidates)
    old_id = survivor.retired.removeprefix(RECOVERY) if survivor.retired else str(survivor.cluster_id)
    for each in candidates:  # they are about to be retired, including those that could not be the survivor
        if not each.retired and each.cluster_id not in (None, old_id):
            raise IdentityError(
                f"these stores belong to different clusters: {old_id}, {each.cluster_id}",
                hint=f"name stores of one cluster only: leave out {each.node_id}",
            )
    before = survivor.membership.membership
    if not before.nodes:  # every log begins with a membership
        raise StorageError(
            f"the log of {survivor.node_id} is purged, but its snapshot or the data of its state machine is missing",
            subject="membership",
            verb="read",
            hint="check the URL of the state machine; if the data is lost, recover from the other nodes or a backup",
        )
    node = before.nodes.get(survivor.node_id)
    if node is None:
        raise StorageError(
            f"the last membership in the store of {survivor.node_id} does not name that node",
            subject="membership",
            verb="read",
            hint="name the store of a member",
        )
    last = survivor.last_log_id
    assert last is not None, "a survivor has a log"
    term = max(last.term, 0 if survivor.vote is None else survivor.vote.term) + 1
    leader_id = LeaderId(term, survivor.node_id)
    # The other nodes stay in the membership as learners, so that the survivor contacts them. They then learn that their
    # cluster exists, and do not initialize a second one. Their store ids are dropped, because those would tie them to
    # their old data. Their old stores are refused because they have the old cluster id.
    nodes = {node_id: Node(other.peer, other.client, None, other.tags) for node_id, other in before.nodes.items()}
    nodes[survivor.node_id] = Node(node.peer, node.client, survivor.store_id, node.tags)
    membership = Membership.of([(survivor.node_id,)], nodes)
    log_id = LogId(leader_id, last.index + 1)
    present = {
        each.node_id
        for each in candidates
        if each.cluster_id in (old_id, survivor.cluster_id) and _is_store_of_member(each, before)
    }
    canonical = ["recover", old_id, survivor.node_id, last, random_hex, membership]
    return RecoveryPlan(
        survivor=survivor.node_id,
        old_cluster_id=old_id,
        new_cluster_id=hashlib.sha256(msgspec.msgpack.encode(canonical, order="deterministic")).hexdigest()[:32],
        entry=Entry(log_id, survivor.time_ms, MEMBERSHIP, encode_membership(membership)),
        vote=Vote(leader_id),
        membership=membership,
        kept_uncommitted=last.index - max(index_of(survivor.committed), -1),
        missing_voters=tuple(voter for voter in before.voter_ids if voter not in present),
        had_quorum=before.is_quorum(present),
    )


def _is_store_of_member(candidate: Candidate, membership: Membership) -> bool:
    """Whether ``candidate`` is the store that ``membership`` records for its node, rather than a replacement.

    A store restored from a backup has another store id, and may lack acknowledged entries. If the member has no
    recorded store id, any store is accepted.
    """
    node = membership.nodes.get(candidate.node_id)
    return node is not None and node.store_id in (None, candidate.store_id)


async def apply_recovery(store: OfflineStore, plan: RecoveryPlan) -> None:
    """Write ``plan`` to the survivor's store, which makes that node the only voter of the new cluster. After a crash,
    make a new plan and call this function again.

    Raises: StorageError, including when the store has changed since the plan was made; PluginError if the storage
    cannot keep the request to advance the log index. The store is then left unchanged.
    """
    identity = store.identity
    await _check_unchanged(store, plan)
    marked = msgspec.structs.replace(
        identity, cluster_id=plan.new_cluster_id, retired=f"{RECOVERY}{plan.old_cluster_id}", needs_index_jump=True
    )
    await store.save_identity(marked)
    snapshot = await store.snapshots.current()
    state = await fit_log_to_snapshot(store.log, snapshot, await store.log.read_state(), identity.node_id)
    assert index_of(state.last_log_id) + 1 == plan.entry.index, "the plan is for this log"
    batch = LogBatch(vote=plan.vote, entries=[plan.entry], committed=plan.entry.log_id)
    await write_log(store.log, batch)
    await store.save_identity(msgspec.structs.replace(marked, retired=""))


async def _check_unchanged(store: OfflineStore, plan: RecoveryPlan) -> None:
    """Check that the store has not changed since the plan was made. A process supervisor may have started the node in
    between, which would make the plan outdated."""
    state = await store.log.read_state()
    snapshot = await store.snapshots.current()
    vote_term = 0 if state.vote is None else state.vote.term
    last = max(index_of(state.last_log_id), -1 if snapshot is None else index_of(snapshot.last_log_id))
    if last + 1 != plan.entry.index or vote_term >= plan.vote.term:
        raise StorageError(
            f"the store of {plan.survivor} has changed since it was read: it ends at {state.last_log_id} and has the"
            f" vote {state.vote} now",
            subject="store",
            verb="read",
            hint="if another raftkit recover has just succeeded, follow its steps; otherwise make sure that nothing"
            " starts the node (a supervisor?), then run raftkit recover again",
        )


async def retire_for(store: OfflineStore, plan: RecoveryPlan) -> None:
    """Mark the store of another node of the old cluster as retired, so that this node cannot be started on it by
    accident."""
    reason = f"its cluster was recovered from {plan.survivor} as {plan.new_cluster_id}"
    if not store.identity.retired:
        await store.save_identity(msgspec.structs.replace(store.identity, retired=reason))
