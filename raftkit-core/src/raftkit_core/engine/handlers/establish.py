"""Leader election on the candidate's side, from the first pre-vote to the new leader's first entry.

This is the only code that makes a node leader. It does so only after a quorum of every configuration has granted the
vote, and it counts the node's own vote only once that is durable.
"""

from raftkit_core.engine.candidate import Candidate
from raftkit_core.engine.commands import BecomeLeader, SendPreVote, SendVote
from raftkit_core.engine.handlers.leader import LeaderHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.server_state import ServerStateHandler
from raftkit_core.engine.handlers.vote import VoteHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.engine.parts import EngineParts
from raftkit_core.types.entry import BLANK
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, log_id_lt
from raftkit_core.types.membership import Membership
from raftkit_core.types.messages import VoteRequest, VoteResponse
from raftkit_core.types.vote import LeaderId, Vote


class EstablishHandler:
    def __init__(
        self,
        parts: EngineParts,
        server_state: ServerStateHandler,
        vote: VoteHandler,
        leader: LeaderHandler,
        replication: ReplicationHandler,
    ) -> None:
        self._parts = parts
        self._server_state = server_state
        self._vote = vote
        self._leader = leader
        self._replication = replication

    def may_campaign(self, now: float) -> bool:
        """Whether this node may campaign. It must be eligible, still have the data (store id) with which it joined,
        have no other leader's lease to respect, and be neither saving a vote nor installing a snapshot."""
        parts = self._parts
        if parts.leader is not None or parts.needs_rejoin or parts.installing is not None or parts.is_saving_vote:
            return False
        if not self.is_eligible():
            return False
        if now >= parts.state.hold_until:
            return True
        # The only voter need not wait for a lease to expire if it last voted for itself. If it last followed another
        # node, it must wait: that leader may have made it the only voter and may still serve reads under its lease.
        return parts.effective.voter_ids == (parts.config.id,) and parts.state.vote.node_id == parts.config.id

    def is_eligible(self) -> bool:
        """Whether this node's place in the membership lets it campaign. That of a voter does. There are two exceptions
        for other nodes, because they may hold entries without which no voter can win:

        - A removed voter, until its removal is committed (Raft dissertation, section 4.2.2).
        - A member without a vote that has refused an older log, until it hears a leader. Candidates ask only their
          voters, so that candidate holds a promotion of this node which a later leader has abandoned. It cannot win
          without this node, and may itself refuse every other voter.

        Both are safe, because no safety argument depends on who campaigns. A winner needs a quorum of the last
        membership in its log, and its own vote counts only where that membership has it as a voter. Each voter compares
        the logs as for any candidate, so the winner holds all committed entries. It then leads as a removed or demoted
        leader does: it commits its first entry without counting itself, and transfers the leadership.
        """
        parts = self._parts
        if parts.is_voter:
            return True
        committed = parts.state.membership.committed.membership
        if committed.is_voter(parts.config.id) and self._is_member_of(committed):
            return True
        return parts.seen_older_log and (self._is_member_of(parts.effective) or self._is_member_of(committed))

    def _is_member_of(self, membership: Membership) -> bool:
        """Whether ``membership`` has this node, and records no other store id (the id of its stored data) for it."""
        config = self._parts.config
        node = membership.nodes.get(config.id)
        return node is not None and node.store_id in (None, config.store_id)

    def campaign(self, now: float) -> None:
        """Start a campaign, with a pre-vote first if that is enabled and there are other voters."""
        parts = self._parts
        if parts.config.pre_vote and parts.effective.voter_ids != (parts.config.id,):
            self._pre_elect(now)
        else:
            self.elect(now)

    def _next_vote(self) -> Vote:
        term = max(self._parts.state.vote.term, self._parts.term_hint) + 1
        return Vote(LeaderId(term, self._parts.config.id))

    def _others(self) -> tuple[NodeId, ...]:
        me = self._parts.config.id
        return tuple(voter for voter in self._parts.effective.voter_ids if voter != me)

    def _pre_elect(self, now: float) -> None:
        parts = self._parts
        vote = self._next_vote()
        last = self._vote.compared_log_id()
        parts.candidate = Candidate(vote, last, parts.effective, now, is_pre_vote=True)
        parts.redraw_election_timeout(now)
        self._server_state.refresh()
        parts.output.push(SendPreVote(self._others(), VoteRequest(vote, last)))
        # The result is ignored: this node's own pre-vote is never a quorum, because `campaign` skips the pre-vote if
        # there is only one voter.
        parts.candidate.grant(parts.config.id)

    def elect(self, now: float, transfer_of: Vote | None = None) -> None:
        """Start a new term, vote for this node, and request the votes of the other voters. This node's own vote counts
        only after it is flushed, even for a single voter."""
        parts = self._parts
        vote = self._next_vote()
        last = self._vote.compared_log_id()
        vote_io = self._vote.save(vote, now)
        parts.candidate = Candidate(vote, last, parts.effective, now, vote_io=vote_io, transfer_of=transfer_of)
        parts.await_election(now)
        self._server_state.refresh()
        others = self._others()
        if others:
            parts.output.push(SendVote(vote_io, others, VoteRequest(vote, last, transfer_of)))

    def handle_vote_response(self, sender: Vote, target: NodeId, response: VoteResponse, now: float) -> None:
        """Count a granted vote. If the peer refused because it has accepted a later term or leader, adopt that.
        ``sender`` is the term and node id that the request carried; a response to an earlier campaign is dropped."""
        parts = self._parts
        candidate = parts.candidate
        if candidate is None or candidate.is_pre_vote or candidate.vote != sender:
            return
        if parts.is_foreign_store(target, response.store_id):
            return
        # Check `granted` too. The peer may report this campaign's term and node id because it learned them from another
        # message, without having checked this node's log.
        if response.granted and response.vote == candidate.vote:
            if candidate.grant(target):
                self._establish(candidate, now)
            return
        if log_id_lt(candidate.last_log_id, response.last_log_id):
            parts.seen_greater_log = True
        # Adopt the peer's vote, but not its flag that says "elected by a quorum". The vote may be one that this node
        # won before it lost its log, and that must not make it leader again.
        refused_by = response.vote.as_uncommitted()
        if refused_by != parts.state.vote and parts.accepts(refused_by):
            self._vote.update_vote(refused_by, now)

    def handle_pre_vote_response(self, sender: Vote, target: NodeId, response: VoteResponse, now: float) -> None:
        """Count a granted pre-vote. A refusal does not change this node's term, but the next campaign starts above the
        peer's term."""
        parts = self._parts
        candidate = parts.candidate
        if candidate is None or not candidate.is_pre_vote or candidate.vote != sender:
            return
        if parts.is_foreign_store(target, response.store_id):
            return
        if response.granted and response.vote == candidate.vote:
            if candidate.grant(target):
                self.elect(now)
            return
        if log_id_lt(candidate.last_log_id, response.last_log_id):
            parts.seen_greater_log = True
        parts.term_hint = max(parts.term_hint, response.vote.term)

    def on_own_vote_flushed(self, now: float) -> None:
        """Count this node's own vote, which is durable now."""
        parts = self._parts
        candidate = parts.candidate
        if candidate is None or candidate.is_pre_vote or parts.config.id in candidate.granted:
            return
        if parts.state.io.flushed_io >= candidate.vote_io and candidate.grant(parts.config.id):
            self._establish(candidate, now)

    def _establish(self, candidate: Candidate, now: float) -> None:
        """Become leader: save that a quorum has elected this node, then propose an empty first entry."""
        parts = self._parts
        state = parts.state
        assert candidate.vote == state.vote, f"campaign for {candidate.vote} outlived {state.vote}"
        assert parts.leader is None, "a leader does not campaign"
        parts.candidate = None
        parts.seen_greater_log = False
        parts.seen_older_log = False
        parts.periods += 1
        vote = candidate.vote.as_committed()
        vote_io = self._vote.save(vote, now)
        noop = LogId(vote.leader_id, state.log.last_index + 1)
        parts.leader = Leader(
            vote=vote,
            vote_io=vote_io,
            period=parts.periods,
            noop_log_id=noop,
            now=now,
            base_time_ms=state.last_time_ms,
        )
        parts.output.push(BecomeLeader(parts.periods, vote))
        self._server_state.refresh()
        self._replication.rebuild(now)
        self._leader.append(BLANK, [b""], now)
        self._replication.initiate(now)
