"""The safety checks for simulated Raft engines that need to see messages or an engine's state.

:class:`~.disk_invariants.Invariants` checks the disks. :class:`HarnessInvariants` also remembers what each node sent
(acknowledged leases and entries, answered reads) and checks that the engine keeps to it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Protocol

from raftkit_core.engine.engine import Engine
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.types.entry import MEMBERSHIP, Entry, decode_membership
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, log_id_lt
from raftkit_core.types.membership import Membership, StoredMembership
from raftkit_core.types.messages import VoteRequest
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId, Vote, vote_ge
from selftest.engines.disk_invariants import Invariants, Watched
from selftest.engines.node import Asked, AskedRead


class WatchedNode(Watched, Protocol):
    """A node that is observed across restarts."""

    life: int
    applied: LogId | None


class HarnessInvariants(Invariants):
    """Checks simulated Raft engines against the rules. ``seen`` counts how often each kind of event occurred."""

    def __init__(self, nodes: Mapping[NodeId, WatchedNode], *, single_term_leader: bool = False) -> None:
        super().__init__(nodes, single_term_leader=single_term_leader)
        self._single_term = single_term_leader
        self.seen: Counter[str] = Counter()
        self.holds: dict[NodeId, float] = {}
        """For each node, the time on its own clock until which a leader's lease forbids it to vote."""
        self.acks: dict[tuple[NodeId, LeaderId], int] = {}
        """The greatest index that a node acknowledged to a leader."""
        self.told = -1
        """The greatest index that any leader has applied. A client may know that result, so later reads must see it."""
        self.followed_at: dict[tuple[NodeId, LeaderId], float] = {}
        """For each node and leader, the arrival time of the latest message that the node accepted from that leader."""
        self.refused_older_log_at: dict[NodeId, float] = {}
        """For each node, the arrival time of the latest request of a candidate with an older log than its own."""
        self.transferred: set[LeaderId] = set()
        """Leaders that started a leadership transfer. Their followers may vote without waiting for the lease to end."""
        self.began: dict[LeaderId, int] = {}
        """The index of each leader's first entry."""
        self.durable_votes: dict[NodeId, Vote] = {}
        self.members: dict[int, Membership] = {}
        """Committed memberships by index."""
        self._positions: dict[NodeId, tuple[int, Vote, int, int]] = {}
        self._needed_since: dict[NodeId, tuple[LeaderId, LogId | None, float]] = {}
        """For each leading node, since when it has needed its current quorum: (leader id, membership's log id, time).

        The time limit of V14 (a leader without a quorum steps down) restarts when either id changes.
        """

    def broken(self, name: str, node: Watched, detail: str) -> None:
        raise InvariantBroken(f"{name} at {node.id}: {detail}")

    def begun(self, node: Watched) -> None:
        """Check the disk of a node that starts.

        S17: entries that the node acknowledged are still there, unless it has seen a newer leader or candidate since.
        S3, S8, S9: its vote and its log are as they were written.
        """
        disk = node.disk
        for (node_id, leader_id), index in self.acks.items():
            if node_id == node.id and index > index_of(disk.last_log_id) and disk.vote.leader_id <= leader_id:
                self.broken("S17", node, f"acknowledged {index} to {leader_id}, holds {disk.last_log_id}")
        written = self.durable_votes.get(node.id)
        if written is not None and disk.vote != written:
            self.broken("S3", node, f"wrote the vote {written}, begins with {disk.vote}")
        before = disk.purged
        for index, entry in sorted(disk.entries.items()):
            at = entry.log_id
            if at.index != index or index != index_of(before) + 1 or (before and before.leader_id > at.leader_id):
                self.broken("S9", node, f"begins with a log in which {at} follows {before}")
            known = self.chain.get(at)
            if known is not None and known[1] != entry.payload:
                self.broken("S8", node, f"begins with another {at} than was written")
            before = at

    def members_of(self, node: Watched) -> Membership:
        """Return the last membership in the node's in-memory log, or the snapshot's membership if that is newer."""
        return self._last_membership(node).membership

    def _last_membership(self, node: Watched) -> StoredMembership:
        snapshot = node.disk.snapshot
        held = StoredMembership() if snapshot is None else snapshot.membership
        last = max((index for index, entry in node.log.items() if entry.kind == MEMBERSHIP), default=-1)
        if last <= index_of(held.log_id):
            return held
        return StoredMembership(node.log[last].log_id, decode_membership(node.log[last].payload))

    # --- votes ------------------------------------------------------------------------------------------------------

    def saving_vote(self, node: Watched, vote: Vote) -> None:
        """Check a vote (term and candidate) that ``node`` saves. S3: it is not older than the vote on disk."""
        if not vote_ge(vote, node.disk.vote, self._single_term):
            self.broken("S3", node, f"writes the vote {vote} over {node.disk.vote}")
        self.durable_votes[node.id] = vote

    def refusing(self, node: Watched, request: VoteRequest, asked: Asked, held: LogId | None) -> None:
        """Check a node that refuses a vote request, and says that its log ends at ``held``. S3: it must not record a
        vote for that candidate and term."""
        assert node.engine is not None
        if log_id_lt(request.last_log_id, held):
            self.refused_older_log_at[node.id] = asked.at
        if node.engine.vote == request.vote != asked.vote:
            self.broken("S3", node, f"refuses {request.vote} and takes it over from {asked.vote}")

    def granting(self, node: Watched, request: VoteRequest, asked: Asked) -> None:
        """Check a node that grants a vote request.

        S3: the candidate's log is not behind the log that the voter had when the request arrived. S15: the voter's log
        is durable. S22: no leader's lease forbids the voter to vote, unless that leader is transferring leadership to
        the candidate.
        """
        assert node.engine is not None
        held, local_now = asked.held, asked.arrived_at
        self.granted(node, request.vote)
        if log_id_lt(request.last_log_id, held):
            self.broken("S3", node, f"grants {request.vote} with {request.last_log_id}, while it holds {held}")
        if held is not None and node.engine.vote == request.vote and not node.disk.holds(held):
            self.broken("S15", node, f"grants {request.vote} while {held} is not on its disk")
        proof = request.transfer_of
        if proof is not None and proof == asked.vote:
            if proof.leader_id not in self.transferred:
                self.broken(
                    "S22", node, f"grants {request.vote} for a leadership transfer that {proof} never asked for"
                )
        elif local_now < self.holds.get(node.id, 0.0) - 1e-6:
            self.broken("S22", node, f"grants {request.vote} {self.holds[node.id] - local_now:.3f} s within a lease")

    def willing(self, node: Watched, request: VoteRequest, held: LogId | None) -> None:
        """Check a node that grants a pre-vote. S3: the candidate's log is not shorter than the node's own log."""
        if log_id_lt(request.last_log_id, held):
            self.broken("S3", node, f"would vote for {request.vote} with {request.last_log_id}; it holds {held}")
        self.furthering(node, request)

    def furthering(self, node: Watched, request: VoteRequest) -> None:
        """Check a node that asks for a pre-vote or grants one. V21: its last vote is on its disk."""
        assert node.engine is not None
        if node.disk.vote != node.engine.vote:
            self.broken("V21", node, f"furthers {request.vote} while {node.engine.vote} is not on its disk")

    def _is_needed(self, node: Watched) -> bool:
        """Whether a member without a vote has refused an older log since it last heard a leader."""
        assert node.engine is not None
        memberships = node.engine.state.membership
        own = [each.membership.nodes.get(node.id) for each in (memberships.effective, memberships.committed)]
        if not any(each is not None and each.store_id in (None, node.engine.config.store_id) for each in own):
            return False
        heard_at = max((at for (node_id, _), at in self.followed_at.items() if node_id == node.id), default=0.0)
        return self.refused_older_log_at.get(node.id, -1.0) >= heard_at

    def campaigning(self, node: Watched, request: VoteRequest, local_now: float) -> None:
        """A node asks for votes. S19: it is a voter, was one until an uncommitted change, or is needed. S15: its own
        vote is durable. S22: it is not bound by a leader's lease.
        """
        engine = node.engine
        assert engine is not None
        vote = request.vote
        memberships = engine.state.membership
        is_voter = any(each.membership.is_voter(node.id) for each in (memberships.effective, memberships.committed))
        # The request waits for the flush of the node's own vote. Meanwhile a leader may have ended the campaign and
        # removed the node. Only a leader changes a node's memberships, so they are unchanged while the vote is.
        if not is_voter and engine.state.vote == vote:
            if not self._is_needed(node):
                self.broken("S19", node, f"campaigns with {vote}, but is not a voter of {engine.effective.configs}")
            self.seen["campaign of a learner"] += 1
        if not vote_ge(node.disk.vote, vote, self._single_term):
            self.broken("S15", node, f"asks for {vote}, its disk holds {node.disk.vote}")
        alone = engine.effective.voter_ids == (node.id,)
        if request.transfer_of is None and not alone and local_now < self.holds.get(node.id, 0.0) - 1e-6:
            self.broken("S22", node, f"campaigns {self.holds[node.id] - local_now:.3f} s within a lease")

    def leading(self, node: Watched, vote: Vote) -> None:
        """Check a node that sends a message as leader. ``vote`` identifies its election by term and node id.

        S15: the node has saved that vote, or a newer one, on disk. S4: the node won that election.
        """
        if not vote_ge(node.disk.vote, vote, self._single_term):
            self.broken("S15", node, f"leads with {vote}, its disk holds {node.disk.vote}")
        if self.leaders.get(vote.leader_id) != node.id:
            self.broken("S4", node, f"leads with {vote}, which it never won")

    def answering(self, node: Watched, vote: Vote) -> None:
        """Check a node that rejects a request and reports its ``vote`` (term and candidate).

        S15: that vote, or a newer one, is on the node's disk.
        """
        if not vote_ge(node.disk.vote, vote, self._single_term):
            self.broken("S15", node, f"reports {vote}, its disk holds {node.disk.vote}")

    # --- followers --------------------------------------------------------------------------------------------------

    def promised(self, node: Watched, leader_id: LeaderId, matching: LogId | None) -> None:
        """Record that a node acknowledged the entries up to ``matching`` to a leader."""
        key = (node.id, leader_id)
        self.acks[key] = max(self.acks.get(key, -1), index_of(matching))

    def followed(self, node: Watched, leader_id: LeaderId, hold_until: float, at: float) -> None:
        """Record that a node accepted a leader's message that arrived at the time ``at``.

        The message renews the leader's lease, so the node must not vote before ``hold_until``.
        """
        self.holds[node.id] = max(self.holds.get(node.id, 0.0), hold_until)
        key = (node.id, leader_id)
        self.followed_at[key] = max(self.followed_at.get(key, -1.0), at)

    def transferring(self, node: Watched) -> None:
        """Record that a leader started a leadership transfer, which lets voters ignore its lease."""
        assert node.engine is not None
        self.transferred.add(node.engine.vote.leader_id)

    def truncating(self, node: Watched, since: int) -> None:
        """Check a truncation of the log.

        S11: no committed entry is removed. S17: entries that the node acknowledged to a leader are removed only after
        the node has seen a newer leader or candidate.
        """
        super().truncating(node, since)
        disk = node.disk
        covered = -1 if disk.snapshot is None else index_of(disk.snapshot.last_log_id)
        first = max(since, covered + 1)
        for (node_id, leader_id), index in self.acks.items():
            if node_id == node.id and index >= first and disk.vote.leader_id <= leader_id and first in disk.entries:
                self.broken("S17", node, f"removes {since}.., acknowledged up to {index} to {leader_id}")

    def appending(self, node: Watched, entries: Sequence[Entry]) -> None:
        """Check entries that are appended to the log in memory.

        S10: they do not overwrite other entries. S18: a leader changes the membership only after it has committed an
        entry of its own.
        """
        engine = node.engine
        assert engine is not None
        if engine.is_leader:
            self.began.setdefault(engine.vote.leader_id, entries[0].index)
        if engine.is_leader and any(entry.kind == MEMBERSHIP for entry in entries):
            committed = engine.state.committed
            if committed is None or committed.leader_id != engine.vote.leader_id:
                self.broken("S18", node, f"changes the membership with {committed} committed, nothing of its own")
        if entries[0].index in node.log:
            self.broken("S10", node, f"{entries[0].log_id} over {node.log[entries[0].index].log_id}")

    def cutting(self, node: Watched) -> None:
        """S10: a leader never truncates its log."""
        assert node.engine is not None
        if node.engine.is_leader:
            self.broken("S10", node, "a leader truncates its log")

    # --- membership -------------------------------------------------------------------------------------------------

    def check_membership(self, node: Watched) -> None:
        """S18: the effective membership is the last in the log. A leader has at most one uncommitted membership.
        Consecutive memberships have one set of voters in common.
        """
        engine = node.engine
        assert engine is not None
        if engine.is_installing:
            return
        found = [entry for _, entry in sorted(node.log.items()) if entry.kind == MEMBERSHIP]
        effective, last = engine.state.membership.effective, self._last_membership(node)
        if effective.log_id != last.log_id:
            self.broken("S18", node, f"follows the membership of {effective.log_id}, its log has {last.log_id}")
        committed = index_of(engine.state.committed)
        # A new leader may not know yet that the memberships of earlier terms are committed.
        has_proposed = engine.is_leader and index_of(last.log_id) > index_of(engine.noop_log_id)
        if has_proposed and sum(entry.index > committed for entry in found) > 1:
            self.broken("S18", node, "a leader has proposed two memberships at a time")
        for before, after in pairwise(found):
            old, new = decode_membership(before.payload), decode_membership(after.payload)
            if not set(old.configs) & set(new.configs):
                self.broken("S18", node, f"{after.log_id} goes from {old.configs} to {new.configs}")

    def committing(self, node: Watched, before: LogId | None, upto: LogId) -> None:
        super().committing(node, before, upto)
        for index in range(index_of(before) + 1, upto.index + 1):
            entry = node.log.get(index)
            if entry is not None and entry.kind == MEMBERSHIP and index not in self.members:
                self.members[index] = decode_membership(entry.payload)

    def publishing(self, node: Watched, meta: SnapshotMeta) -> None:
        """Check a snapshot that ``node`` saves. S24: it ends at a committed entry. S18: it contains the membership that
        was in effect at that entry.
        """
        last = meta.last_log_id
        assert last is not None
        known = self.committed.get(last.index)
        if known is not None and known[0] != last:
            self.broken("S24", node, f"publishes a snapshot up to {last}, committed is {known[0]}")
        earlier = [index for index in self.members if index <= last.index]
        if earlier and meta.membership.membership != self.members[max(earlier)]:
            self.broken("S18", node, f"publishes {last} with the membership of {meta.membership.log_id}")

    def ticked(self, node: Watched, now: float, limit_s: float) -> None:
        """Check that a leader steps down when it must.

        S20: it steps down by the next tick after its own removal is committed and applied. V14: it steps down if no
        quorum has followed it for ``limit_s`` seconds.
        """
        engine = node.engine
        if engine is None or not engine.is_leader:
            return
        leader_id = engine.vote.leader_id
        last = self._last_membership(node)
        members = last.membership
        needed = self._needed_since.get(node.id)
        if needed is None or needed[:2] != (leader_id, last.log_id):
            needed = self._needed_since[node.id] = (leader_id, last.log_id, now)
        since = now - limit_s
        followers = {
            voter for voter in members.voter_ids if self.followed_at.get((voter, leader_id), -1.0) >= since
        } | {node.id}
        if needed[2] < since and not members.is_quorum(followers):
            self.broken("V14", node, f"leads {limit_s:.2f} s after a quorum followed it; now {sorted(followers)} do")
        effective = engine.state.membership.effective
        if node.id not in effective.membership.nodes and index_of(engine.state.applied) >= index_of(effective.log_id):
            self.broken("S20", node, f"leads, but {effective.log_id} removed it")

    # --- reads ------------------------------------------------------------------------------------------------------

    def wrote(self, index: int) -> None:
        """Record that a leader has applied ``index``. Reads that begin from now on must see that entry."""
        self.told = max(self.told, index)

    def read(self, node: Watched, at: LogId, asked: AskedRead, clocks: Mapping[NodeId, float]) -> None:
        """Check a read against S21 (linearizable reads) or, for a read by lease, against S22.

        The read must see every write that was answered before the read began. A quorum must have confirmed the leader
        since then, or must still be bound by the leader's lease. ``clocks`` holds the time on each node's own clock.
        """
        engine = node.engine
        assert engine is not None
        name = "S22" if asked.by_lease else "S21"
        if at.index < asked.floor:
            self.broken(name, node, f"reads at {at}, but {asked.floor} was applied and told before the read began")
        leader_id = engine.vote.leader_id
        if at.index < self.began.get(leader_id, -1):
            self.broken(name, node, f"reads at {at}, but leads since {self.began[leader_id]} only")
        members = self.members_of(node)
        followers = {
            voter for voter in members.voter_ids if self.followed_at.get((voter, leader_id), -1.0) >= asked.at
        } | {node.id}
        if members.is_quorum(followers):
            return
        if not asked.by_lease:
            self.broken(name, node, f"serves a read that only {sorted(followers)} confirmed")
        bound = {
            voter
            for voter in members.voter_ids
            if (voter, leader_id) in self.followed_at and clocks[voter] < self.holds.get(voter, 0.0)
        } | {node.id}
        if leader_id in self.transferred or not members.is_quorum(bound):
            self.broken(name, node, f"reads by lease while only {sorted(bound)} are bound to it")

    # --- everything else --------------------------------------------------------------------------------------------

    def check_pointers(self, node: Watched) -> None:
        super().check_pointers(node)
        engine = node.engine
        if engine is None:
            return
        self._check_progress(node, engine)
        state = engine.state
        life = getattr(node, "life", 0)
        now = (life, state.vote, index_of(state.committed), index_of(state.applied))
        before = self._positions.get(node.id)
        self._positions[node.id] = now
        if before is None or before[0] != life:
            return
        if before[2] > now[2] or before[3] > now[3]:
            self.broken("S14", node, f"committed, applied fall from {before[2:]} to {now[2:]}")
        if not vote_ge(state.vote, before[1], self._single_term):
            self.broken("S14", node, f"the vote falls from {before[1]} to {state.vote}")

    def _check_progress(self, node: Watched, engine: Engine) -> None:
        """S26: a leader's match index for a peer is not above what that peer acknowledged."""
        progress = engine.progress
        if progress is None:
            return
        leader_id = engine.vote.leader_id
        for target, entry in progress.items():
            held = self.acks.get((target, leader_id), -1)
            if index_of(entry.matching) > held:
                self.broken("S26", node, f"believes that {target} holds {entry.matching}; it acknowledged {held}")
