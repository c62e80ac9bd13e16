"""Changes this node's vote, and decides which candidate gets it (Raft paper, sections 5.2 and 5.4.1).

Every change of the vote passes through here. The vote never decreases, a grant is sent only once it is durable, and a
candidate whose log is behind this node's is refused. The handler also computes the leader's quorum lease.
"""

from raftkit_core.engine.commands import Respond, SaveVote
from raftkit_core.engine.handlers.server_state import ServerStateHandler
from raftkit_core.engine.parts import EngineParts
from raftkit_core.engine.quorum import quorum_value
from raftkit_core.types.ids import RequestId
from raftkit_core.types.log_id import LogId, index_of, log_id_lt, max_log_id
from raftkit_core.types.messages import VoteRequest, VoteResponse
from raftkit_core.types.vote import Vote


class VoteHandler:
    def __init__(self, parts: EngineParts, server_state: ServerStateHandler) -> None:
        self._parts = parts
        self._server_state = server_state

    def update_vote(self, vote: Vote, now: float) -> bool:
        """Adopt ``vote`` (a term and its candidate or leader) unless it is lower than this node's; return whether it
        was accepted.

        A greater vote ends leadership and campaign. ``SaveVote`` is emitted before anything that depends on it.
        """
        parts = self._parts
        if not parts.accepts(vote):
            return False
        if vote != parts.state.vote:
            self.save(vote, now)
            if parts.leader is not None or parts.candidate is not None:
                self._server_state.step_down(f"{vote} is greater", now)
        return True

    def save(self, vote: Vote, now: float) -> int:
        """Set this node's vote (its term and chosen candidate or leader) and emit the write that saves it. Return the
        number of that write."""
        state = self._parts.state
        io_id = state.io.submit(now)
        state.vote = vote
        state.revision += 1
        state.vote_io = io_id
        self._parts.output.push(SaveVote(io_id, vote))
        return io_id

    def compared_log_id(self) -> LogId | None:
        """The log id that a candidate's last log id must reach to get this node's vote. A snapshot that is being
        installed counts as part of the log, because the candidate must have the entries that it covers."""
        parts = self._parts
        installing = None if parts.installing is None else parts.installing.last_log_id
        published = None if parts.state.snapshot is None else parts.state.snapshot.last_log_id
        return max_log_id(max_log_id(parts.state.log.last, published), installing)

    def leads_with_quorum(self, now: float) -> bool:
        """Whether this node leads and a quorum has responded within the last lease period."""
        leader = self._parts.leader
        return leader is not None and now < self.quorum_lease_until(now)

    def quorum_lease_until(self, now: float) -> float:
        """The time until which this leader may assume that it has a quorum: one lease period after the last messages
        that a quorum answered, or after its election if that is later."""
        parts = self._parts
        leader = parts.leader
        assert leader is not None, "only a leader has a quorum lease"
        return max(self.last_quorum_acked(now), leader.established_at) + parts.config.leader_lease

    def quits_at(self, now: float) -> float:
        """The time at which a leader without a quorum steps down: one election timeout after its quorum lease ends.
        After a membership change, the leader gets a full lease period to hear from the new quorum. Until its first
        commit, it waits as patiently as it did for its votes; its lease is not longer for that."""
        parts = self._parts
        leader = parts.leader
        assert leader is not None, "only a leader needs a quorum"
        needed_since = leader.membership_since + parts.config.leader_lease
        return (
            max(self.quorum_lease_until(now), needed_since) + parts.config.election_timeout_max * parts.backoff_factor
        )

    def last_quorum_acked(self, now: float) -> float:
        """The latest *send* time of messages that a quorum has answered; -inf if there is none."""
        parts = self._parts
        leader = parts.leader
        assert leader is not None, "only a leader counts answers"
        acked = dict(leader.acked_at)
        if not parts.needs_rejoin:
            acked[parts.config.id] = now
        return quorum_value(parts.effective.configs, acked, float("-inf"))

    def handle_vote_request(self, request: VoteRequest, store_id: str, request_id: RequestId, now: float) -> None:
        """Grant or refuse a vote request. If it is refused because a leader's lease is still running or the candidate's
        log is behind, this node does not even adopt the candidate's term."""
        parts = self._parts
        state = parts.state
        mine = self.compared_log_id()
        refused = (
            self._is_no_candidate(request, store_id)
            or self._withholds(request, now)
            or (self.leads_with_quorum(now) and not self._is_transferring_to(request))
            or self._refuses_log(request, mine)
        )
        if log_id_lt(request.last_log_id, mine):
            # Perhaps only this node can win. Without pre-votes, the candidate's term could stay ahead of its campaigns.
            parts.term_hint = max(parts.term_hint, request.vote.term)
        if refused or not self.update_vote(request.vote, now):
            response = VoteResponse(parts.config.store_id, state.vote, False, mine)
            parts.output.push(Respond(0, request_id, response))
            return
        state.last_contact = now
        parts.await_election(now)
        # A grant promises that this node keeps the vote and the log that it compared, so both must be durable before
        # the grant is sent.
        when = max(state.vote_io, 0 if mine is None else state.io.io_of(index_of(mine)))
        parts.output.push(Respond(when, request_id, VoteResponse(parts.config.store_id, state.vote, True, mine)))

    def _is_no_candidate(self, request: VoteRequest, store_id: str) -> bool:
        """Whether the vote request is invalid.

        It is invalid if this node or the candidate has replaced its data (its store id differs from the one in the
        membership), if the request claims that the candidate is already elected, or if it names this node as the
        candidate. A node receives its own request only through a wrong address, and granting it would count one voter
        twice.
        """
        parts = self._parts
        candidate = request.vote.node_id
        return (
            parts.needs_rejoin
            or parts.refuses_store(candidate, store_id, request.last_log_id)
            or candidate == parts.config.id
            or request.vote.committed
        )

    def _refuses_log(self, request: VoteRequest, mine: LogId | None) -> bool:
        """Whether the candidate's log is older than ``mine``. That is noted, because it lets a learner campaign."""
        is_older = log_id_lt(request.last_log_id, mine)
        if is_older:
            self._parts.seen_older_log = True
        return is_older

    def _withholds(self, request: VoteRequest, now: float) -> bool:
        """Whether this node must refuse the vote because it has acknowledged a leader's lease. The lease does not apply
        to a candidate to which that same leader is transferring leadership."""
        if now >= self._parts.state.hold_until:
            return False
        return request.transfer_of is None or request.transfer_of != self._parts.state.vote

    def _is_transferring_to(self, request: VoteRequest) -> bool:
        """Whether this leader is transferring leadership to the candidate, which may need this node's own vote."""
        leader = self._parts.leader
        return (
            leader is not None
            and leader.transfer is not None
            and leader.transfer.target == request.vote.node_id
            and request.transfer_of == leader.vote
        )

    def handle_pre_vote_request(self, request: VoteRequest, store_id: str, request_id: RequestId, now: float) -> None:
        """Answer whether this node would grant the vote in time; its own vote does not change."""
        parts = self._parts
        mine = self.compared_log_id()
        granted = not (
            self._is_no_candidate(request, store_id)
            or now < parts.state.hold_until
            or self.leads_with_quorum(now)
            or self._refuses_log(request, mine)
            or not parts.accepts(request.vote)
            or parts.is_saving_vote
        )
        vote = request.vote if granted else parts.state.vote
        parts.output.push(Respond(0, request_id, VoteResponse(parts.config.store_id, vote, granted, mine)))
