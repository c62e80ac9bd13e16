"""Mutants in followers: checking, appending and acknowledging entries."""

from typing import Any

from raftkit_core.engine.handlers.following import FollowingHandler
from raftkit_core.engine.handlers.log import LogHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.io_state import IoState
from raftkit_core.engine.raft_state import RaftState
from raftkit_core.types.entry import Entries, entries_of
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import AppendEntriesRequest, Busy, Success
from raftkit_core.types.vote import LeaderId, Vote
from selftest.mutants.elections import released_at_once
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("ack-before-flush", "safety", "engine")
@around(FollowingHandler, "_answer")
def _(original: Original[None], self: FollowingHandler, request_id: int, response: Any, entries_io: int = 0) -> None:
    """Entries are acknowledged before they are on the disk."""
    original(self, request_id, response, 0)


@mutant("answer-before-vote-flush", "safety", "engine")
def _(patch: Patch) -> None:
    """A leader is answered before the vote for it is on the disk."""
    released_at_once(patch, FollowingHandler, "handle_heartbeat")


@mutant(
    "lease-acked-before-flush",
    "safety",
    "engine",
    equivalent="all nodes have the same lease length, which is saved with the first acknowledgement. Only a "
    "changed setting between two starts shows the bug; test_engine_leases covers that",
)
@around(FollowingHandler, "_answer")
def _(original: Original[None], self: FollowingHandler, request_id: int, response: Any, entries_io: int = 0) -> None:
    """A lease is acknowledged before it is on the disk."""
    self._parts.state.lease_io = 0
    original(self, request_id, response, entries_io)


@mutant("any-log-matches", "safety", "engine")
def _(patch: Patch) -> None:
    """The entry before the new ones is not compared."""
    patch.set(RaftState, "has_log_id", lambda self, log_id: log_id.index <= self.log.last_index)


@mutant("prev-index-only", "safety", "engine")
@instead_of(RaftState, "has_log_id")
def _(self: RaftState, log_id: LogId) -> bool:
    """The entry before the new ones is compared by index and term, but not by leader."""
    known = self.log.get(log_id.index)
    return (known is not None and known.term == log_id.term) or log_id.index <= index_of(self.committed)


@mutant("delete-after-prev", "safety", "engine")
@instead_of(FollowingHandler, "_take")
def _(self: FollowingHandler, entries: Entries, now: float) -> None:
    """A follower removes all entries after the previous one and writes them again."""
    self._truncate(entries[0].index, now)
    for held in self._log.append(entries, now)[-2:]:
        self._parts.state.membership.append(held)


@mutant("commit-not-verified", "safety", "engine")
@instead_of(FollowingHandler, "_commit")
def _(self: FollowingHandler, leader_commit: LogId | None) -> None:
    """A follower commits up to the leader's commit index without checking that its own entries match."""
    state = self._parts.state
    upto = state.log.get(min(index_of(leader_commit), state.log.last_index))
    if upto is not None and upto.index > index_of(state.committed):
        self._replication.commit_to(upto)


@mutant("accepted-of-another-leader", "safety", "engine")
@instead_of(RaftState, "accept")
def _(self: RaftState, leader_id: LeaderId, log_id: LogId | None) -> None:
    """A follower limits its commit index by what an earlier leader verified."""
    self.accepted_under = leader_id
    if index_of(log_id) >= index_of(self.accepted):
        self.accepted = log_id


@mutant("apply-before-flush", "safety", "engine")
@around(ReplicationHandler, "apply_durable")
def _(original: Original[None], self: ReplicationHandler) -> None:
    """An entry is applied before it is on this node's disk."""
    io = self._parts.state.io
    flushed = io.flushed_log_id
    io.flushed_log_id = self._parts.state.log.last
    try:
        original(self)
    finally:
        io.flushed_log_id = flushed


@mutant("append-leaves-a-hole", "safety", "engine")
def _(patch: Patch) -> None:
    """A follower appends entries although earlier ones are missing."""
    patch.set(FollowingHandler, "_check_prev", lambda self, prev, request_id, now: True)


@mutant("old-leader-obeyed", "safety", "engine")
@around(FollowingHandler, "_accept_leader")
def _(original: Original[bool], self: FollowingHandler, vote: Vote, lease_ms: int, now: float) -> bool:
    """A follower accepts entries from a leader with a lower vote."""
    return vote.committed and (original(self, vote, lease_ms, now) or self._parts.leader is None)


@mutant("ack-names-own-end", "safety", "engine")
@around(FollowingHandler, "_answer")
def _(original: Original[None], self: FollowingHandler, request_id: int, response: Any, entries_io: int = 0) -> None:
    """A follower acknowledges its whole log instead of the entries that were checked."""
    if isinstance(response, Success):
        last = self._parts.state.log.last
        response = Success(response.store_id, last)
        entries_io = self._parts.state.io.io_of(index_of(last))
    original(self, request_id, response, entries_io)


@mutant("flushed-by-index", "safety", "engine")
@instead_of(IoState, "submit_truncate")
def _(self: IoState, since: int, last_before: LogId | None, now: float) -> int:
    """The flush of a truncated entry counts for the new entry at the same index."""
    return self.submit(now)


@mutant("flush-latest-wins", "safety", "engine")
@around(IoState, "flush")
def _(original: Original[None], self: IoState, io_id: int, now: float) -> None:
    """When flushes are reported out of order, the last report counts, not the greatest (openraft issue 1960)."""
    if io_id < self.flushed_io:
        self.flushed_io = io_id
        self.flushed_log_id = None
        return
    original(self, io_id, now)


@mutant("truncate-committed", "safety", "engine")
def _(patch: Patch) -> None:
    """A follower truncates committed entries."""
    original = LogHandler.cut

    def cut(self: LogHandler, since: int, now: float) -> None:
        state = self._parts.state
        committed = state.committed
        if committed is not None and since <= committed.index:
            state.committed = state.log.get(since - 1)
        try:
            original(self, since, now)
        finally:
            state.committed = committed

    patch.set(LogHandler, "cut", cut)
    patch.set(RaftState, "has_log_id", lambda self, log_id: self.log.get(log_id.index) == log_id)


@mutant("conflict-without-truncation", "safety", "engine")
@around(FollowingHandler, "_take")
def _(original: Original[None], self: FollowingHandler, entries: Entries, now: float) -> None:
    """A follower keeps conflicting entries and ignores the new ones."""
    last = self._parts.state.log.last_index
    fresh = [entry for entry in entries if entry.index > last]
    if fresh:
        original(self, entries_of(fresh), now)


@mutant("busy-counts-as-success", "safety", "engine")
@around(FollowingHandler, "handle_append")
def _(
    original: Original[None], self: FollowingHandler, request: AppendEntriesRequest, request_id: int, now: float
) -> None:
    """A node that is installing a snapshot acknowledges entries that it ignores."""
    matching = request.entries[-1].log_id if request.entries else request.prev_log_id
    plain = self._answer

    def answer(request_id: int, response: Any, entries_io: int = 0) -> None:
        plain(request_id, Success(response.store_id, matching) if isinstance(response, Busy) else response, entries_io)

    self._answer = answer  # type: ignore[method-assign]
    try:
        original(self, request, request_id, now)
    finally:
        del self._answer
