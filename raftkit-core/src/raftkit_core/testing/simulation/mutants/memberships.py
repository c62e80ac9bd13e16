"""Planted bugs in membership changes."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from raftkit_core.engine.engine import Engine
from raftkit_core.engine.handlers import membership as membership_module
from raftkit_core.engine.handlers.establish import EstablishHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.vote import VoteHandler
from raftkit_core.engine.membership_state import MembershipState
from raftkit_core.engine.parts import EngineParts
from raftkit_core.services.peer_rpc import PeerService
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.types.log_id import LogId, index_of, max_log_id
from raftkit_core.types.membership import Membership, StoredMembership


@mutant(
    "no-joint-step",
    "safety",
    "engine",
    "A change of the voters skips the joint membership.",
)
def _(patch: Patch) -> None:
    original = membership_module.next_membership

    def next_membership(state: MembershipState, change: Any, **options: Any) -> Any:
        found = original(state, change, **options)
        if isinstance(found, Membership) and found.is_joint:
            return Membership.of(found.configs[-1:], found.nodes)
        return found

    patch.set(membership_module, "next_membership", next_membership)


@mutant(
    "two-changes-at-a-time",
    "safety",
    "engine",
    "A membership change is accepted while another one is uncommitted.",
)
def _(patch: Patch) -> None:
    original = membership_module.next_membership

    def next_membership(state: MembershipState, change: Any, **options: Any) -> Any:
        return original(MembershipState(state.effective, state.effective), change, **options)

    patch.set(membership_module, "next_membership", next_membership)


@mutant(
    "change-before-own-blank",
    "safety",
    "engine",
    "A new leader changes the membership before it has committed an entry of its own term.",
)
def _(patch: Patch) -> None:
    original = Engine.handle_change_membership

    def handle(self: Engine, change: Any, **options: Any) -> Any:
        leader = self._parts.leader
        if leader is None:
            return original(self, change, **options)
        noop, leader.noop_log_id = leader.noop_log_id, self._parts.state.committed or leader.noop_log_id
        try:
            return original(self, change, **options)
        finally:
            leader.noop_log_id = noop

    patch.set(Engine, "handle_change_membership", handle)


@mutant(
    "membership-at-commit",
    "safety",
    "engine",
    "A membership takes effect when it is committed instead of when it is appended.",
)
def _(patch: Patch) -> None:
    def effective(self: EngineParts) -> Membership:
        state = self.state.membership
        held = state.committed if state.committed.log_id is not None else state.effective
        return held.membership

    patch.set(EngineParts, "effective", property(effective))


@mutant(
    "membership-not-reverted",
    "safety",
    "engine",
    "A membership stays in effect after its entry was truncated.",
)
def _(patch: Patch) -> None:
    original = MembershipState.truncate

    def truncate(self: MembershipState, since: int) -> bool:
        effective = self.effective
        result = original(self, since)
        self.effective = effective
        return result

    patch.set(MembershipState, "truncate", truncate)


@mutant(
    "membership-reverted-too-far",
    "safety",
    "engine",
    "A truncation also reverts the committed membership.",
)
def _(patch: Patch) -> None:
    first: dict[int, StoredMembership] = {}
    append, original = MembershipState.append, MembershipState.truncate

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


@mutant(
    "membership-kept-over-snapshot",
    "safety",
    "engine",
    "A node keeps its own membership although the installed snapshot has a newer one (openraft issue 1808).",
)
def _(patch: Patch) -> None:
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


@mutant(
    "removed-leader-stays",
    "liveness",
    "engine",
    "A removed leader never steps down.",
)
def _(patch: Patch) -> None:
    patch.set(Engine, "_is_removed", lambda self: False)


@mutant(
    "removed-leader-quits-at-once",
    "liveness",
    "engine",
    "A leader steps down when its removal is appended instead of committed.",
    equivalent="it costs an election but no safety, because the next leader commits the entry. The membership "
    "tests compare the commands",
)
def _(patch: Patch) -> None:
    patch.set(Engine, "_is_removed", lambda self: self._parts.config.id not in self._parts.effective.nodes)


@mutant(
    "removed-voter-does-not-campaign",
    "liveness",
    "engine",
    "A node stops campaigning when its removal is appended, even if that is never committed.",
)
def _(patch: Patch) -> None:
    original = EstablishHandler.may_campaign

    def may_campaign(self: EstablishHandler, now: float) -> bool:
        return self._parts.is_voter and original(self, now)

    patch.set(EstablishHandler, "may_campaign", may_campaign)


@mutant(
    "new-voters-not-sent-to",
    "liveness",
    "engine",
    "A leader does not replicate to new members.",
)
def _(patch: Patch) -> None:
    original = ReplicationHandler.rebuild

    def rebuild(self: ReplicationHandler, now: float) -> None:
        leader = self._leader()
        known = set(leader.progress)
        original(self, now)
        if known:
            for target in set(leader.progress) - known:
                del leader.progress[target]

    patch.set(ReplicationHandler, "rebuild", rebuild)


@mutant(
    "demoted-leader-stays",
    "liveness",
    "engine",
    "A leader that has become a learner goes on leading.",
    profile="members",
)
def _(patch: Patch) -> None:
    patch.set(Engine, "_is_demoted", lambda self: False)


@mutant(
    "rejoined-candidate-refused",
    "liveness",
    "runtime",
    "A voter that missed a rejoin refuses the new store as a candidate.",
    profile="rejoins",
)
def _(patch: Patch) -> None:
    original = VoteHandler._is_no_candidate

    def is_no_candidate(self: VoteHandler, request: Any, store_id: str) -> bool:
        return self._parts.is_foreign_store(request.vote.node_id, store_id) or original(self, request, store_id)

    patch.set(VoteHandler, "_is_no_candidate", is_no_candidate)


@mutant(
    "rejoined-leader-refused",
    "liveness",
    "runtime",
    "A voter that missed a rejoin elects the new store, but refuses its entries until it has committed more.",
    profile="rejoins",
)
def _(patch: Patch) -> None:
    def is_ahead(self: PeerService, leader: Any, commit: LogId | None) -> bool:
        return index_of(commit) > index_of(self.core.engine.committed)

    patch.set(PeerService, "_is_ahead", is_ahead)


@mutant(
    "any-other-store-gets-votes",
    "safety",
    "runtime",
    "A candidate on another store than the membership names gets the vote even if its log is older.",
    profile="rejoins",
)
def _(patch: Patch) -> None:
    def credulous(original: Any) -> Any:
        def handle(self: VoteHandler, request: Any, store_id: str, request_id: int, now: float) -> None:
            if self._parts.is_foreign_store(request.vote.node_id, store_id):
                request = replace(request, last_log_id=max_log_id(request.last_log_id, self.compared_log_id()))
            original(self, request, store_id, request_id, now)

        return handle

    patch.set(EngineParts, "refuses_store", lambda *_: False)
    for name in ("handle_vote_request", "handle_pre_vote_request"):
        patch.set(VoteHandler, name, credulous(getattr(VoteHandler, name)))
