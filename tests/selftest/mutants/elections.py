"""Mutants in elections."""

from typing import Any

import msgspec

from raftkit_core.engine import parts as parts_module
from raftkit_core.engine.candidate import Candidate
from raftkit_core.engine.commands import Respond, SaveVote, SendVote
from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers import vote as vote_module
from raftkit_core.engine.handlers.establish import EstablishHandler
from raftkit_core.engine.handlers.following import FollowingHandler
from raftkit_core.engine.handlers.vote import VoteHandler
from raftkit_core.engine.parts import EngineParts
from raftkit_core.types.log_id import LogId, index_of, log_id_lt
from raftkit_core.types.messages import VoteRequest, VoteResponse
from raftkit_core.types.vote import LeaderId, Vote
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


def released_at_once(patch: Patch, owner: type, name: str) -> None:
    """Patch a method so that its responses are sent without waiting for the disk."""
    original = getattr(owner, name)

    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        before = self._parts.output.take()
        result = original(self, *args, **kwargs)
        after = self._parts.output.take()
        for command in before:
            self._parts.output.push(command)
        for command in after:
            early = isinstance(command, Respond | SendVote) and command.when > 0
            self._parts.output.push(msgspec.structs.replace(command, when=0) if early else command)
        return result

    patch.set(owner, name, method)


@mutant("grant-before-flush", "safety", "engine")
def _(patch: Patch) -> None:
    """A vote is granted before it is on the disk."""
    released_at_once(patch, VoteHandler, "handle_vote_request")


@mutant("ask-before-flush", "safety", "engine")
def _(patch: Patch) -> None:
    """A candidate asks for votes before its own vote is on the disk."""
    released_at_once(patch, EstablishHandler, "elect")


@mutant("own-grant-before-flush", "safety", "engine")
@around(EstablishHandler, "elect")
def _(original: Original[None], self: EstablishHandler, now: float, transfer_of: Vote | None = None) -> None:
    """A candidate counts its own vote before it is on the disk."""
    original(self, now, transfer_of)
    candidate = self._parts.candidate
    if candidate is not None and candidate.grant(self._parts.config.id):
        self._establish(candidate, now)


@mutant("grant-to-shorter-log", "safety", "engine")
def _(patch: Patch) -> None:
    """A vote is granted without comparing the logs."""
    patch.set(VoteHandler, "compared_log_id", lambda self: None)


@mutant("compare-logs-by-index", "safety", "engine")
def _(patch: Patch) -> None:
    """The longer log wins a vote, whatever the term of its last entry."""
    patch.set(vote_module, "log_id_lt", lambda left, right: index_of(left) < index_of(right))


@mutant("grant-ignores-snapshot", "safety", "engine", profile="staged")
def _(patch: Patch) -> None:
    """A voter compares only its log with the candidate's, not a snapshot that it is installing."""
    patch.set(VoteHandler, "compared_log_id", lambda self: self._parts.state.log.last)


@mutant("grant-every-vote", "safety", "engine")
@around(VoteHandler, "handle_vote_request")
def _(
    original: Original[None], self: VoteHandler, request: VoteRequest, store_id: str, request_id: int, now: float
) -> None:
    """Every candidate whose log is long enough gets the vote, even one with a lower vote."""
    state = self._parts.state
    if state.vote.leader_id > request.vote.leader_id and not request.vote.committed and now >= state.hold_until:
        response = VoteResponse(self._parts.config.store_id, request.vote, True, None)
        self._parts.output.push(Respond(state.vote_io, request_id, response))
        return
    original(self, request, store_id, request_id, now)


@mutant("two-votes-in-a-term", "safety", "engine")
@instead_of(EngineParts, "accepts")
def _(self: EngineParts, vote: Vote) -> bool:
    """In single-term mode a node votes for two candidates of one term."""
    mine = self.state.vote
    if vote.term == mine.term and not mine.committed:
        return True
    return vote.leader_id > mine.leader_id or (vote.leader_id == mine.leader_id and vote.committed >= mine.committed)


@mutant("votes-of-partial-order-less", "safety", "engine")
@instead_of(parts_module, "vote_ge")
def _(new: Vote, mine: Vote, single_term_leader: bool) -> bool:
    """In single-term mode, a node accepts another leader of the same term, because its vote is not lower."""
    if single_term_leader and new.term == mine.term and new.node_id != mine.node_id:
        return True
    return (new.leader_id, new.committed) >= (mine.leader_id, mine.committed)


@mutant("majority-minus-one", "safety", "engine")
@instead_of(Candidate, "grant")
def _(self: Candidate, node_id: str) -> bool:
    """An election is won with one vote fewer than a majority."""
    self.granted.add(node_id)
    return all(
        sum(voter in self.granted for voter in config) >= max(1, len(config) // 2) for config in self.membership.configs
    )


@mutant("joint-election-by-one-config", "safety", "engine")
@instead_of(Candidate, "grant")
def _(self: Candidate, node_id: str) -> bool:
    """In a joint membership, a majority of the new configuration is enough to win an election."""
    self.granted.add(node_id)
    config = self.membership.configs[-1]
    return 2 * sum(voter in self.granted for voter in config) > len(config)


@mutant("equal-vote-is-a-grant", "safety", "engine")
@around(EstablishHandler, "handle_vote_response")
def _(
    original: Original[None], self: EstablishHandler, sender: Vote, target: str, response: VoteResponse, now: float
) -> None:
    """A refusal that reports the candidate's own vote counts as a grant (openraft issue 1236)."""
    if response.vote == sender:
        response = msgspec.structs.replace(response, granted=True)
    original(self, sender, target, response, now)


@mutant("pre-vote-counts-as-vote", "safety", "engine")
@around(EstablishHandler, "handle_pre_vote_response")
def _(
    original: Original[None], self: EstablishHandler, sender: Vote, target: str, response: VoteResponse, now: float
) -> None:
    """A node that won the pre-vote leads without an election."""
    candidate = self._parts.candidate
    if candidate is not None and candidate.is_pre_vote and candidate.vote == sender and response.granted:
        if candidate.grant(target) and self._parts.accepts(candidate.vote):
            self._vote.save(candidate.vote, now)
            self._establish(candidate, now)
        return
    original(self, sender, target, response, now)


@mutant("late-answers-of-another-campaign", "safety", "engine")
@around(EstablishHandler, "handle_vote_response")
def _(
    original: Original[None], self: EstablishHandler, sender: Vote, target: str, response: VoteResponse, now: float
) -> None:
    """Answers to an earlier campaign count for the current one."""
    candidate = self._parts.candidate
    if candidate is not None and response.granted:
        sender = candidate.vote
        response = msgspec.structs.replace(response, vote=candidate.vote)
    original(self, sender, target, response, now)


@mutant("adopts-a-leadership-it-heard-of", "safety", "engine")
@around(Engine, "startup")
def _(original: Original[None], self: Engine, now: float) -> None:
    """A restarted node leads again at once if its stored vote names it as the leader."""
    original(self, now)
    state = self._parts.state
    if state.vote.committed and state.vote.node_id == self._parts.config.id and self._parts.leader is None:
        candidate = Candidate(state.vote.as_uncommitted(), state.log.last, self._parts.effective, now)
        state.vote = candidate.vote
        self._establish._establish(candidate, now)


@mutant("term-not-raised", "safety", "engine")
@instead_of(EstablishHandler, "_next_vote")
def _(self: EstablishHandler) -> Vote:
    """A campaign uses the term of the previous one again."""
    return Vote(LeaderId(max(1, self._parts.state.vote.term), self._parts.config.id))


@mutant("learner-campaigns", "safety", "engine")
@instead_of(EstablishHandler, "may_campaign")
def _(self: EstablishHandler, now: float) -> bool:
    """A node campaigns even if it is not a voter."""
    parts = self._parts
    return parts.leader is None and parts.installing is None and now >= parts.state.hold_until


@mutant("needed-learner-waits", "liveness", "engine")
@instead_of(VoteHandler, "_refuses_log")
def _(self: VoteHandler, request: VoteRequest, mine: LogId | None) -> bool:
    """A learner never campaigns, even if no voter can win without its entries."""
    return log_id_lt(request.last_log_id, mine)


@mutant("grants-within-the-lease", "safety", "engine")
def _(patch: Patch) -> None:
    """A node grants votes within a lease it has acknowledged."""
    patch.set(VoteHandler, "_withholds", lambda self, request, now: False)


@mutant("restart-forgets-the-lease", "safety", "engine")
@around(Engine, "startup")
def _(original: Original[None], self: Engine, now: float) -> None:
    """A restarted node forgets the lease it acknowledged."""
    self.state.largest_lease_ms = 0
    original(self, now)


@mutant("campaigns-within-the-lease", "safety", "engine")
@around(EstablishHandler, "may_campaign")
def _(original: Original[bool], self: EstablishHandler, now: float) -> bool:
    """A node campaigns, and so votes for itself, within a lease it has acknowledged."""
    return original(self, max(now, self._parts.state.hold_until))


@mutant("transfer-proof-not-checked", "safety", "engine")
@around(VoteHandler, "_withholds")
def _(original: Original[bool], self: VoteHandler, request: VoteRequest, now: float) -> bool:
    """In every second term voters ignore the lease, as if a leadership transfer allowed it."""
    return original(self, request, now) and request.vote.term % 2 == 0


@mutant("vote-not-saved", "safety", "engine")
@instead_of(VoteHandler, "save")
def _(self: VoteHandler, vote: Vote, now: float) -> int:
    """A vote request is answered although the vote is not written."""
    state = self._parts.state
    state.vote = vote
    state.vote_io = 0
    if vote.committed or vote.node_id == self._parts.config.id:
        state.vote_io = state.io.submit(now)
        self._parts.output.push(SaveVote(state.vote_io, vote))
    return state.vote_io


@mutant("rejection-raises-the-vote", "liveness", "engine")
@around(VoteHandler, "handle_vote_request")
def _(
    original: Original[None], self: VoteHandler, request: VoteRequest, store_id: str, request_id: int, now: float
) -> None:
    """A node that refuses a vote request adopts its term."""
    self.update_vote(request.vote, now)
    original(self, request, store_id, request_id, now)


@mutant("elect-on-a-leader", "liveness", "engine")
@around(Engine, "handle_tick")
def _(original: Original[None], self: Engine, now: float) -> None:
    """A leader campaigns when its election timer runs out."""
    original(self, now)
    if self._parts.leader is not None and now >= self._parts.state.election_deadline:
        self._server_state.step_down("it campaigns", now)
        self._establish.elect(now)


@mutant("one-timeout-for-all", "liveness", "engine")
@instead_of(EngineParts, "redraw_election_timeout")
def _(self: EngineParts, now: float) -> None:
    """All nodes have the same election timeout."""
    self.state.election_deadline = now + self.config.election_timeout_min


@mutant("never-campaigns-again", "liveness", "engine")
@around(EstablishHandler, "may_campaign")
def _(original: Original[bool], self: EstablishHandler, now: float) -> bool:
    """A candidate that lost never campaigns again."""
    return self._parts.candidate is None and original(self, now)


@mutant("leader-contact-does-not-wake-down", "liveness", "engine")
@around(FollowingHandler, "_accept_leader")
def _(original: Original[bool], self: FollowingHandler, vote: Vote, lease_ms: int, now: float) -> bool:
    """A message from the leader does not restart the election timer."""
    state = self._parts.state
    deadline = state.election_deadline
    hold = state.hold_until
    taken = original(self, vote, lease_ms, now)
    state.election_deadline = deadline
    state.hold_until = hold
    return taken


@mutant("leader-needs-no-quorum", "liveness", "engine")
def _(patch: Patch) -> None:
    """A leader that no follower answers does not step down."""
    patch.set(VoteHandler, "quits_at", lambda self, now: float("inf"))
    patch.set(VoteHandler, "leads_with_quorum", lambda self, now: self._parts.leader is not None)
