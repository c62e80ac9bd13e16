"""The safety rules that are checked on the disks of simulated Raft engines after every event.

Their numbers (S1, S2, …) are explained in ``testing/simulation/rules.py``. Most are the properties of the Raft paper,
figure 3.
"""

from collections.abc import Iterable, Mapping
from typing import Protocol

from raftkit_core.engine.engine import Engine
from raftkit_core.testing.simulation.invariants import InvariantBroken, may_lose
from raftkit_core.types.entry import Entry
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import Membership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import ZERO_VOTE, LeaderId, Vote, vote_ge


class Disk:
    """The durable state of a node."""

    def __init__(self) -> None:
        self.vote: Vote = ZERO_VOTE
        self.entries: dict[int, Entry] = {}
        self.purged: LogId | None = None
        self.committed: LogId | None = None
        self.snapshot: SnapshotMeta | None = None
        self.lease_ms = 0

    @property
    def last_log_id(self) -> LogId | None:
        return self.entries[max(self.entries)].log_id if self.entries else self.purged

    def holds(self, log_id: LogId) -> bool:
        """Whether the entry ``log_id`` is in the log on this disk, or is covered by its snapshot or was purged."""
        snapshot = None if self.snapshot is None else self.snapshot.last_log_id
        if snapshot == log_id:
            return True  # a restarted node uses the snapshot even if its log disagrees
        entry = self.entries.get(log_id.index)
        if entry is not None:
            return entry.log_id == log_id
        return log_id.index <= max(index_of(self.purged), index_of(snapshot))


class Watched(Protocol):
    """What the checks need to know of a node."""

    id: NodeId
    disk: Disk
    engine: Engine | None
    log: dict[int, Entry]


class Invariants:
    """Checks each event on simulated Raft engines against everything recorded earlier in the simulation."""

    def __init__(self, nodes: Mapping[NodeId, Watched], *, single_term_leader: bool = False) -> None:
        self._nodes = nodes
        self._single_term_leader = single_term_leader
        self.leaders: dict[LeaderId, NodeId] = {}
        self.grants: dict[LeaderId, set[NodeId]] = {}
        self.chain: dict[LogId, tuple[LogId | None, bytes]] = {}
        self.committed: dict[int, tuple[LogId, bytes]] = {}
        self.committed_under: dict[int, LeaderId] = {}
        """For each index, the leader id in the vote of the first node that committed it.

        S7 requires the entry only of leaders that are not older than this one.
        """
        self.digests: dict[int, int] = {}

    def _require(self, condition: bool, name: str, node: Watched, detail: str) -> None:
        if not condition:
            raise InvariantBroken(f"{name} at {node.id}: {detail}")

    # --- elections --------------------------------------------------------------------------------------------------

    def granted(self, node: Watched, vote: Vote) -> None:
        """Check and record that ``node`` votes for a candidate. S15: the node has saved the vote on disk."""
        durable = node.disk.vote
        is_durable = vote_ge(durable, vote, self._single_term_leader)
        self._require(is_durable, "S15", node, f"grants {vote}, its disk holds {durable}")
        self.grants.setdefault(vote.leader_id, set()).add(node.id)

    def members_of(self, node: Watched) -> Membership:
        """Return the membership from which the quorums of ``node`` are computed."""
        assert node.engine is not None
        return node.engine.effective

    def established(self, node: Watched, vote: Vote) -> None:
        """Check ``node``, which has just won the election that ``vote`` identifies by term and node id.

        S1: no other node has won that election. S2: a quorum voted for the node, and its own vote is on its disk. S7:
        the node has all entries that earlier leaders committed.
        """
        members = self.members_of(node)
        leader_id = vote.leader_id
        first = self.leaders.setdefault(leader_id, node.id)
        self._require(first == node.id == leader_id.node_id, "S1", node, f"{leader_id} is led by {first} too")
        if self._single_term_leader:
            others = [other for other in self.leaders if other.term == leader_id.term and other != leader_id]
            self._require(not others, "S1", node, f"term {leader_id.term} has leaders {leader_id} and {others}")
        durable = node.disk.vote
        self._require(durable.leader_id == leader_id, "S2", node, f"leads under {vote} while its disk holds {durable}")
        voters = self.grants.get(leader_id, set()) | {node.id}
        self._require(members.is_quorum(voters), "S2", node, f"leads with the votes of {sorted(voters)} only")
        snapshot = node.disk.snapshot
        covered = max(index_of(node.disk.purged), -1 if snapshot is None else index_of(snapshot.last_log_id))
        for index, (log_id, _) in self.committed.items():
            if self.committed_under[index] > leader_id:
                # A newer leader committed this entry. The node may lack it, because it can no longer commit anything.
                continue
            entry = node.log.get(index)
            held = None if entry is None else entry.log_id
            is_held = held == log_id or (held is None and index <= covered)
            self._require(is_held, "S7", node, f"leads with {held} instead of {log_id}")

    # --- the log ----------------------------------------------------------------------------------------------------

    def appended(self, node: Watched, entries: Iterable[Entry]) -> None:
        """``entries`` become durable. S8: a log id identifies one entry with one predecessor. S9: the log has no gap,
        and its leader ids never decrease.
        """
        disk = node.disk
        for entry in entries:
            prev = disk.entries.get(entry.index - 1)
            prev_id = disk.purged if prev is None else prev.log_id
            at = entry.log_id
            self._require(index_of(prev_id) == at.index - 1, "S9", node, f"{at} follows {prev_id}")
            self._require(prev_id is None or prev_id.leader_id <= at.leader_id, "S9", node, f"{at} after {prev_id}")
            self._require(at.leader_id <= disk.vote.leader_id, "S9", node, f"{at} under the vote {disk.vote}")
            if prev is None and at.index > 0:
                disk.entries[at.index] = entry
                # The previous entry was purged, so S8 is not checked here. The digests of the state machines cover that
                # case.
                continue
            known = self.chain.setdefault(at, (prev_id, entry.payload))
            self._require(known == (prev_id, entry.payload), "S8", node, f"{at} after {prev_id}, elsewhere {known[0]}")
            disk.entries[at.index] = entry

    def truncating(self, node: Watched, since: int) -> None:
        """Entries from ``since`` on are about to be removed. S11: none of them is committed, unless
        :func:`may_lose` allows it."""
        disk = node.disk
        self._require(since > index_of(disk.purged), "S11", node, f"truncates {since}, purged up to {disk.purged}")
        snapshot = -1 if disk.snapshot is None else index_of(disk.snapshot.last_log_id)
        for index, entry in disk.entries.items():
            known = self.committed.get(index)
            if index >= since and index > snapshot and known is not None and known[0] == entry.log_id:
                is_allowed = may_lose(entry.log_id, disk.vote, self.committed_under[index])
                self._require(is_allowed, "S11", node, f"truncates the committed {entry.log_id}")

    def purged(self, node: Watched) -> None:
        """Check the log after a purge. S9: the first remaining entry directly follows the last purged entry."""
        disk = node.disk
        upto = disk.purged
        if upto is None or not disk.entries:
            return
        first = disk.entries[min(disk.entries)].log_id
        follows = first.index == upto.index + 1 and first.leader_id >= upto.leader_id
        self._require(follows, "S9", node, f"keeps {first} behind {upto}, up to which it purged")

    def acknowledged(self, node: Watched, vote: Vote, matching: LogId | None) -> None:
        """Check ``node`` when it acknowledges all entries up to ``matching`` to a leader.

        S15: the entries are on the node's disk, and so is ``vote`` (the leader's term and id) or a newer vote.
        """
        disk = node.disk
        self._require(vote_ge(disk.vote, vote, False), "S15", node, f"answers under {vote}, its disk holds {disk.vote}")
        if matching is not None:
            self._require(disk.holds(matching), "S15", node, f"acknowledges {matching}, which is not on its disk")

    # --- commit and apply -------------------------------------------------------------------------------------------

    def committing(self, node: Watched, before: LogId | None, upto: LogId) -> None:
        """Check ``node`` when it raises its commit index from ``before`` to ``upto``.

        S5: a leader commits only entries that are durable on a quorum, and other nodes commit only entries that a
        leader has committed. S6: the committed entry at an index never changes.
        """
        engine = node.engine
        assert engine is not None
        if engine.is_leader:
            leader_id = engine.vote.leader_id
            self._require(upto.leader_id == leader_id, "S5", node, f"{leader_id} commits {upto} of another leader")
            holders = self._holders(upto)
            self._require(
                self.members_of(node).is_quorum(holders), "S5", node, f"commits {upto}, durable only at {holders}"
            )
        elif upto.index in node.log and upto.index not in self.committed:
            self._require(self._was_committed(node, upto), "S5", node, f"commits {upto}, which no leader has committed")
        for index in range(index_of(before) + 1, upto.index + 1):
            entry = node.log.get(index)
            if entry is not None:
                self.committed_under.setdefault(index, engine.vote.leader_id)
                first = self.committed.setdefault(index, (entry.log_id, entry.payload))
                self._require(
                    first == (entry.log_id, entry.payload), "S6", node, f"commits {entry.log_id}, not {first[0]}"
                )

    def _holders(self, log_id: LogId) -> list[NodeId]:
        return [other.id for other in self._nodes.values() if other.disk.holds(log_id)]

    def _was_committed(self, node: Watched, upto: LogId) -> bool:
        """Whether ``node`` was entitled to commit ``upto`` although it is not the leader now.

        It was if it proposed the entry as the leader and a quorum has the entry on disk. This happens when a leader
        commits an entry and steps down within a single event.
        """
        if self.leaders.get(upto.leader_id) != node.id:
            return False
        return self.members_of(node).is_quorum(self._holders(upto))

    def applied(self, node: Watched, index: int, digest: int) -> None:
        """The state machine of ``node`` has applied ``index``. S12: its ``digest`` equals that of the other nodes."""
        first = self.digests.setdefault(index, digest)
        self._require(first == digest, "S12", node, f"its state at {index} differs from that of another node")

    def check_pointers(self, node: Watched) -> None:
        """Check that the log positions of ``node`` are in order (S13).

        In memory, last purged index ≤ snapshot index ≤ commit index. On disk, last purged index ≤ snapshot index.
        """
        engine, disk = node.engine, node.disk
        if engine is not None:
            engine.state.check()
            snapshot = engine.state.snapshot
            covered = -1 if snapshot is None else index_of(snapshot.last_log_id)
            purged, committed = index_of(engine.state.log.purged), index_of(engine.state.committed)
            self._require(purged <= covered <= committed, "S13", node, f"{purged} ≤ {covered} ≤ {committed}")
        durable = -1 if disk.snapshot is None else index_of(disk.snapshot.last_log_id)
        self._require(index_of(disk.purged) <= durable, "S13", node, f"purged {disk.purged} beyond its snapshot")
