"""Mutants in membership changes."""

from typing import Any

from msgspec.structs import replace

from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers import membership as membership_module
from raftkit_core.engine.handlers.establish import EstablishHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.vote import VoteHandler
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.parts import EngineParts
from raftkit_core.requests.peer_rpc import PeerService
from raftkit_core.types.log_id import LogId, index_of, max_log_id
from raftkit_core.types.membership import Membership, StoredMembership
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("no-joint-step", "safety", "engine")
@around(membership_module, "next_membership")
def _(original: Original[Any], state: MembershipState, change: Any, **options: Any) -> Any:
    """A change of the voters skips the joint membership."""
    found = original(state, change, **options)
    if isinstance(found, Membership) and found.is_joint:
        return Membership.of(found.configs[-1:], found.nodes)
    return found


@mutant("two-changes-at-a-time", "safety", "engine")
@around(membership_module, "next_membership")
def _(original: Original[Any], state: MembershipState, change: Any, **options: Any) -> Any:
    """A membership change is accepted while another one is uncommitted."""
    return original(MembershipState(state.effective, state.effective), change, **options)


@mutant("change-before-own-blank", "safety", "engine")
@around(Engine, "handle_change_membership")
def _(original: Original[Any], self: Engine, change: Any, **options: Any) -> Any:
    """A new leader changes the membership before it has committed an entry of its own term."""
    leader = self._parts.leader
    if leader is None:
        return original(self, change, **options)
    noop = leader.noop_log_id
    leader.noop_log_id = self._parts.state.committed or leader.noop_log_id
    try:
        return original(self, change, **options)
    finally:
        leader.noop_log_id = noop


@mutant("membership-at-commit", "safety", "engine")
def _(patch: Patch) -> None:
    """A membership takes effect when it is committed instead of when it is appended."""

    def effective(self: EngineParts) -> Membership:
        state = self.state.membership
        held = state.committed if state.committed.log_id is not None else state.effective
        return held.membership

    patch.set(EngineParts, "effective", property(effective))


@mutant("membership-not-reverted", "safety", "engine")
@around(MembershipState, "truncate")
def _(original: Original[bool], self: MembershipState, since: int) -> bool:
    """A membership stays in effect after its entry was truncated."""
    effective = self.effective
    result = original(self, since)
    self.effective = effective
    return result


@mutant("membership-reverted-too-far", "safety", "engine")
def _(patch: Patch) -> None:
    """A truncation also reverts the committed membership."""
    first: dict[int, StoredMembership] = {}
    append = MembershipState.append
    original = MembershipState.truncate

    def remember(self: MembershipState, membership: StoredMembership) -> None:
        append(self, membership)
        first.setdefault(id(self), self.committed if self.committed.membership.configs else self.effective)

    def truncate(self: MembershipState, since: int) -> bool:
        result = original(self, since)
        if result and id(self) in first:
            self.effective = self.committed = first[id(self)]
        return result

    patch.set(MembershipState, "append", remember)
    patch.set(MembershipState, "truncate", truncate)


@mutant("membership-kept-over-snapshot", "safety", "engine")
def _(patch: Patch) -> None:
    """A node keeps its own membership although the installed snapshot has a newer one (openraft issue 1808)."""

    def install(self: MembershipState, snapshot_last: LogId, membership: StoredMembership) -> None:
        if index_of(self.committed.log_id) < index_of(membership.log_id):
            self.committed = membership

    def replace(self: MembershipState, membership: StoredMembership) -> None:
        if self.effective.log_id is None:
            self.committed = self.effective = membership
        elif index_of(self.committed.log_id) < index_of(membership.log_id):
            self.committed = membership
            if index_of(self.effective.log_id) < index_of(membership.log_id):
                pass  # wrong: the node keeps an effective membership that is no longer in its log

    patch.set(MembershipState, "install", install)
    patch.set(MembershipState, "replace", replace)


@mutant("removed-leader-stays", "liveness", "engine")
def _(patch: Patch) -> None:
    """A removed leader never steps down."""
    patch.set(Engine, "_is_removed", lambda self: False)


@mutant(
    "removed-leader-quits-at-once",
    "liveness",
    "engine",
    equivalent="it costs an election but no safety, because the next leader commits the entry. The membership "
    "tests compare the commands",
)
def _(patch: Patch) -> None:
    """A leader steps down when its removal is appended instead of committed."""
    patch.set(Engine, "_is_removed", lambda self: self._parts.config.id not in self._parts.effective.nodes)


@mutant("removed-voter-does-not-campaign", "liveness", "engine")
@around(EstablishHandler, "may_campaign")
def _(original: Original[bool], self: EstablishHandler, now: float) -> bool:
    """A node stops campaigning when its removal is appended, even if that is never committed."""
    return self._parts.is_voter and original(self, now)


@mutant("new-voters-not-sent-to", "liveness", "engine")
@around(ReplicationHandler, "rebuild")
def _(original: Original[None], self: ReplicationHandler, now: float) -> None:
    """A leader does not replicate to new members."""
    leader = self._leader()
    known = set(leader.progress)
    original(self, now)
    if known:
        for target in set(leader.progress) - known:
            del leader.progress[target]


@mutant("demoted-leader-stays", "liveness", "engine", profile="members")
def _(patch: Patch) -> None:
    """A leader that has become a learner goes on leading."""
    patch.set(Engine, "_is_demoted", lambda self: False)


@mutant("rejoined-candidate-refused", "liveness", "runtime", profile="rejoins")
@around(VoteHandler, "_is_no_candidate")
def _(original: Original[bool], self: VoteHandler, request: Any, store_id: str) -> bool:
    """A voter that missed a rejoin refuses the new store as a candidate."""
    return self._parts.is_foreign_store(request.vote.node_id, store_id) or original(self, request, store_id)


@mutant("rejoined-leader-refused", "liveness", "runtime", profile="rejoins")
@instead_of(PeerService, "_is_ahead")
def _(self: PeerService, leader: Any, commit: LogId | None) -> bool:
    """A voter that missed a rejoin elects the new store, but refuses its entries until it has committed more."""
    return index_of(commit) > index_of(self.core.engine.committed)


@mutant("any-other-store-gets-votes", "safety", "runtime", profile="rejoins")
def _(patch: Patch) -> None:
    """A candidate on another store than the membership names gets the vote even if its log is older."""

    def credulous(original: Any) -> Any:
        def handle(self: VoteHandler, request: Any, store_id: str, request_id: int, now: float) -> None:
            if self._parts.is_foreign_store(request.vote.node_id, store_id):
                request = replace(request, last_log_id=max_log_id(request.last_log_id, self.compared_log_id()))
            original(self, request, store_id, request_id, now)

        return handle

    patch.set(EngineParts, "refuses_store", lambda *_: False)
    for name in ("handle_vote_request", "handle_pre_vote_request"):
        patch.set(VoteHandler, name, credulous(getattr(VoteHandler, name)))
