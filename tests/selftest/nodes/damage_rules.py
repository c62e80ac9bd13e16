"""Judges what nodes do about damaged and deleted files, from their disks and from the network."""

from collections.abc import Mapping
from itertools import islice
from typing import Any
from zlib import crc32

from raftkit_core.errors import NeedsRejoin, StorageError
from raftkit_core.network.wire import Kind
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_disk import SimDisk
from raftkit_core.testing.simulation.sim_processes import Process
from raftkit_core.testing.virtual_time import WALL_START
from raftkit_core.types.autopilot import Announcement
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import Membership, StoredMembership
from raftkit_core.types.messages import Success
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.soundness import LOG, SNAPSHOT
from selftest.nodes.autopilot import AutopilotJudge, is_intact
from selftest.nodes.sim_files import FileDisk

_REFUSALS = {
    "an earlier rejoin is unfinished": "unfinished",
    "its identity is unreadable": "identity",
    "answers": "quorum",
    "not a quorum": "quorum",
}
"""Words in a node's reason for not rejoining, each with its name in the counts of what a simulation has covered."""


class DamageJudge(AutopilotJudge):
    """Checks rules S80 to S88 besides those of autopilot."""

    def __init__(self, sim: SimCluster, disks: Mapping[NodeId, FileDisk]) -> None:
        super().__init__(sim)
        self._disks = disks
        self._asked_at: dict[tuple[NodeId, int], tuple[int, int]] = {}
        """For each node and life, the numbers of entries and of ``_memberships`` when it first asked for a quorum."""
        self._memberships: list[Membership] = []
        """The committed memberships, in order."""
        self._stores: dict[SimDisk, int] = {}
        self._repairs: dict[NodeId, tuple[Process, int]] = {}
        """For each node, its process and how many of that process's repairs were judged."""
        self._published: dict[str, bytes] = {}
        """The bytes of each snapshot as it was written, by its digest."""

    def attach(self) -> None:
        self._sim.processes.explains_end = self._explains_end
        self._sim.hub._on_announcement = self._note_question
        self._sim.hub._on_snapshot_chunk = self._check_chunk
        for disk in self._disks.values():
            disk.on_rejoin = self._check_rejoin
            disk.on_published = lambda meta, data: self._published.__setitem__(meta.sha256, data)
        super().attach()

    def _follow(self) -> None:
        super()._follow()
        if not self._sim.is_closed:
            self._check_last_commit()
            for node in self._sim.running:
                self._check_repairs(node)

    def _committed(self, entry: Entry) -> None:
        before = self._stored
        super()._committed(entry)
        if self._stored is not before:
            self._memberships.append(self._stored.membership)

    # --- acknowledged writes ------------------------------------------------------------------------------------------

    def _check_last_commit(self) -> None:
        """Whoever has the last committed entry has all earlier ones, so no leader may be possible without it."""
        sim, members = self._sim, self.membership().membership
        if (entry := sim.oracle.committed.get(self._judged_index)) is None:
            return
        lacking = [node for node, disk in self._disks.items() if not disk.holds(entry.log_id)]
        may_vote = [node for node in lacking if node in members.nodes and is_intact(sim, members, node)]
        if len(lacking) == len(self._disks) or members.is_quorum(may_vote):
            sim.oracle.breach("S80", "", f"{lacking} lack the committed {entry.log_id}; the voters: {members.configs}")

    # --- the wire -----------------------------------------------------------------------------------------------------

    def asks(self, src: NodeId, dst: NodeId, kind: Kind, message: Any) -> None:
        super().asks(src, dst, kind, message)
        for entry in message.entries if kind is Kind.APPEND_ENTRIES and self._disks[src].damage else ():
            known = self._sim.oracle.chain.get(entry.log_id)
            if known is not None and known[1] != crc32(entry.payload, entry.kind):
                self._sim.oracle.breach("S81", src, f"sends {dst} another {entry.log_id} than was written")

    def _check_chunk(self, src: NodeId, meta: SnapshotMeta, offset: int, chunk: bytes) -> None:
        if self._published[meta.sha256][offset : offset + len(chunk)] != chunk:
            self._sim.oracle.breach("S81", src, f"sends damaged bytes of the snapshot at {meta.last_log_id}")

    def answers(self, src: NodeId, dst: NodeId, kind: Kind, request: Any, answer: Any) -> None:
        super().answers(src, dst, kind, request, answer)
        if kind in (Kind.APPEND_ENTRIES, Kind.HEARTBEAT):
            promise = "acknowledges entries" if type(answer) is Success else None
        elif kind is Kind.INSTALL_SNAPSHOT:
            promise = "acknowledges a snapshot" if answer.vote == request.vote else None
        else:
            promise = "grants a vote" if kind in (Kind.VOTE, Kind.PRE_VOTE) and answer.granted else None
        told_at = self._disks[src].told_of_loss_at
        if promise is not None and told_at is not None and told_at < self._sim.now:
            self._sim.oracle.breach("S87", src, f"{promise}, although it saw at {told_at:.3f} s that its log is gone")

    # --- nodes that stop ----------------------------------------------------------------------------------------------

    def _explains_end(self, life: Process, error: BaseException) -> bool:
        """Whether the files explain why a process has stopped or has not started. Reports a needless stop."""
        sim = self._sim
        disk = self._disks[life.node]
        if isinstance(error, NeedsRejoin):
            return disk.rejoin is not None and not disk.rejoin.is_moved
        if not isinstance(error, StorageError):
            return False
        if error in disk.other_errors:
            sim.trace.seen("damage.other_error")
            return True
        if disk.has_failed_write or not disk.damage:
            return disk.has_failed_write
        if life.raft is None:
            for words, name in _REFUSALS.items():
                if words in (error.hint or "").partition(";")[0]:
                    sim.trace.seen(f"rejoin.refused_{name}")
        elif error.verb != "read" or not self._lacks_state(
            disk, error.subject, index_of(sim.inside(life.node).applied)
        ):
            sim.oracle.breach("S82", life.node, f"stops, although it has the state in memory: {error}")
        return True

    @staticmethod
    def _lacks_state(disk: FileDisk, part: str, applied: int) -> bool:
        """Whether the damage in ``part`` hides entries that are not applied yet."""
        if part == SNAPSHOT:
            return index_of(disk.snapshot_last) > applied
        return any((hidden := disk.hidden_by(each)) and hidden[-1] > applied for each in disk.damage)

    # --- repairs ------------------------------------------------------------------------------------------------------

    def _check_repairs(self, node: NodeId) -> None:
        """For each repair that the node has counted since the last look, check that no older damage is left."""
        sim = self._sim
        disk = self._disks[node]
        life, count = sim.processes[node], sim.raft(node).counters().repairs
        known, judged = self._repairs.get(node, (life, 0))
        self._repairs[node] = life, count
        if count == (judged := judged if known is life else 0):
            return
        repairs = [each for each in sim.raft(node).events() if each.kind == "damage" and _is_repair(each.message)]
        for event in repairs[judged - count :]:
            part = next((each for each in (LOG, SNAPSHOT) if f"has repaired its {each}" in event.message), None)
            sim.trace.seen(f"repair.{part or 'at_start'}")
            at = event.at_ms / 1000 - WALL_START
            for damage in disk.damage:
                if damage.part == part and damage.at < at - 0.001:
                    sim.oracle.breach("S83", node, f"counts a repair at {at:.3f} s, but {damage} since {damage.at:.3f}")

    # --- rejoins ------------------------------------------------------------------------------------------------------

    def _note_question(self, announcement: Announcement) -> None:
        if announcement.checks_quorum:
            asker = announcement.node_id, self._disks[announcement.node_id].life
            self._asked_at.setdefault(asker, (len(self._sim.oracle.chain), len(self._memberships)))

    def _check_rejoin(self, disk: FileDisk) -> None:
        """Judge the moment at which a node decides to set its data aside."""
        oracle, node = self._sim.oracle, disk.node_id
        self._sim.trace.event("disk", node, "rejoin")
        self._sim.trace.seen("rejoin.running" if node in self._sim.running else "rejoin.at_start")
        if not disk.damage and not disk.has_intention:
            oracle.breach("S84", node, "sets its data aside, although no file is damaged")
        elif disk.rejoin is not None and not disk.has_intention:
            oracle.breach("S84", node, f"sets its data aside again, before its rejoin {disk.rejoin.folder} has ended")
        elif not self._has_commit_without(node):
            oracle.breach("S85", node, "sets its data aside, but no quorum without it has stored a new entry")
        elif not self._leaves_a_quorum(node):
            oracle.breach("S88", node, "sets its data aside, but the other stores that stay are not a quorum")

    def _check_new_voters(self, leader: NodeId, stored: StoredMembership) -> None:
        sim = self._sim
        if sim.oracle.committed[self._judged_index].log_id.leader_id > sim.inside(leader).engine.vote.leader_id:
            return  # a later leader has committed, so this entry never will
        voters = stored.membership.configs[-1]
        staying = [each for each in self._staying() if each in voters and is_intact(sim, stored.membership, each)]
        if 2 * len(staying) <= len(voters):
            sim.oracle.breach("S88", leader, f"makes {voters} the voters, but only {staying} keep their stores")

    def _staying(self) -> list[NodeId]:
        return [each for each, disk in self._disks.items() if disk.rejoin is None or disk.rejoin.is_moved]

    def _leaves_a_quorum(self, node: NodeId) -> bool:
        staying = [each for each in self._staying() if each != node]
        return any(
            members.is_quorum(
                [each for each in staying if each in members.nodes and is_intact(self._sim, members, each)]
            )
            for members in self._memberships_since_question(node)
        )

    def _memberships_since_question(self, node: NodeId) -> list[Membership]:
        sim = self._sim
        self.membership()
        _, known = self._asked_at.get((node, self._disks[node].life), (0, 0))
        possible = self._memberships[max(known - 1, 0) :]
        possible += [sim.effective(each).membership for each in sim.running if each != node]
        return [members for members in possible if members.configs]

    def _has_commit_without(self, node: NodeId) -> bool:
        """Whether a quorum of the others has an entry that was first written after ``node`` had asked."""
        sim = self._sim
        own = self._disks[node]
        entries, _ = self._asked_at.get((node, own.life), (len(sim.oracle.chain), 0))
        possible = self._memberships_since_question(node)
        for log_id in islice(sim.oracle.chain, entries, None):
            holders = [each for each, disk in self._disks.items() if each != node and disk.holds(log_id)]
            if (own.has_intention or not own.holds(log_id)) and any(each.is_quorum(holders) for each in possible):
                return True
        return False

    def _check_identity(self, node: NodeId, identity: StoreIdentity) -> None:
        if self._disks[node].set_aside and identity.cluster_id not in (None, self._cluster_id):
            self._sim.oracle.breach("S86", node, f"has set its data aside, and bootstraps {identity.cluster_id}")
        super()._check_identity(node, identity)

    def _check_disk(self, node: NodeId, disk: SimDisk) -> None:
        """Rule S76 holds for each store that the disk has had."""
        kept = self._disks[node].set_aside
        if self._stores.get(disk, 0) != len(kept):
            self._stores[disk] = len(kept)
            self._held.pop(disk, None)
        super()._check_disk(node, disk)


def _is_repair(message: str) -> bool:
    return any(words in message for words in ("has repaired its", "has moved its data", "has skipped damaged"))
