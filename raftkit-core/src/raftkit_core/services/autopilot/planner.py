"""Chooses autopilot's next membership change. :func:`plan` is pure: it has no clock, I/O or randomness.

The first rule that applies wins:

1. Refill: below the goal with an even number of voters, promote one stable learner.
2. Replace: swap a dead, stuck or lost voter for a stable learner, in one joint change.
3. Leave: swap a voter that is stopping, or must not vote, for a learner that stays.
4. Grow: below the goal with an odd number of voters, promote two stable learners together.
5. Shrink: above the goal, keep that many healthy voters.
6. Admit: record a learner's new store, add an announced node as learner, or update a member's tags or address.
7. Drop: demote a lost voter, leaving at least two.
8. Spread: while all voters are stable, swap one if the zones become more even.
9. Prefer: while all voters are stable, swap one for a standby with a higher priority than theirs.
10. Forget: remove the read replicas that have stopped, or a learner that was silent for too long.

A voter that lost its disk rejoins by the rules 7, 6 and 1. No rule remembers a step, so any leader can resume.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import combinations
from math import inf
from typing import NamedTuple

from raftkit_core.types.autopilot import MANAGED_TAG, MEMBERS_MAX, VOTE_TAG, ZONE_TAG, AutopilotPolicy, MemberState
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import (
    AddNodes,
    Membership,
    Node,
    RemoveNodes,
    ReplaceAllVoters,
    ReplaceLearner,
    SetNodes,
)

STOPPED_AFTER_MS = 1000
"""A new leader has heard nobody yet, so a shorter silence proves nothing."""


class Observation(NamedTuple):
    """What the leader has seen of one member. ``healthy_ms`` is None unless the member is healthy now.
    ``stuck_ms`` is the time for which it has been unhealthy without catching up, and ``flaw`` a reason that catching up
    would not fix. ``agrees`` says that its state was found equal to that of a trusted voter. ``is_storing`` says that
    it helps to commit entries, which it may do although it is not healthy. Unless it ``may_lead``, its priority does
    not count."""

    answers: bool = False
    silent_ms: int = 0
    healthy_ms: int | None = None
    stuck_ms: int = 0
    flaw: str | None = None
    agrees: bool = True
    is_storing: bool = False
    may_lead: bool = True
    stored_types: int = 0
    """How many types its class stores. In a deploy that adds some, the old code has fewer."""


class Announced(NamedTuple):
    """An admitted announcement: the record that the node should have in the membership."""

    node: Node
    is_leaving: bool = False


class Step(NamedTuple):
    """A membership change, the name of the rule that chose it, and a sentence with the reason."""

    rule: str
    change: ReplaceAllVoters | AddNodes | SetNodes | ReplaceLearner | RemoveNodes
    reason: str


class Wait(NamedTuple):
    """No step is possible. ``reason`` says what blocks the next one; it is None if there is nothing to do."""

    reason: str | None = None


def plan(
    policy: AutopilotPolicy,
    membership: Membership,
    leader: NodeId,
    observations: Mapping[NodeId, Observation],
    announcements: Mapping[NodeId, Announced],
) -> Step | Wait:
    """Return the next step towards ``policy``. ``observations`` must have every member."""
    return Situation(policy, membership, leader, observations, announcements).plan()


class Situation:
    """The planner's input, with the terms and the rules that are defined on it."""

    def __init__(
        self,
        policy: AutopilotPolicy,
        membership: Membership,
        leader: NodeId,
        observations: Mapping[NodeId, Observation],
        announcements: Mapping[NodeId, Announced],
    ) -> None:
        self.policy = policy
        self.membership = membership
        self.leader = leader
        self.observations = observations
        self.announcements = announcements
        self.nodes = membership.nodes
        self.voters = membership.voter_ids

    def plan(self) -> Step | Wait:
        if self.membership.is_joint:
            return Wait("a membership change is under way")
        if not self._can_commit():
            return Wait(f"no majority of the voters is healthy: {self._describe(self._unhealthy_voters())}")
        return (
            self.refill()
            or self.replace()
            or self.leave()
            or self.grow()
            or self.shrink()
            or self.admit()
            or self.drop()
            or self.spread()
            or self.prefer()
            or self.forget()
            or Wait(self._obstacle())
        )

    # --- terms --------------------------------------------------------------------------------------------------------

    def is_healthy(self, member: NodeId) -> bool:
        return self.observations[member].healthy_ms is not None

    def is_stable(self, member: NodeId) -> bool:
        healthy_ms = self.observations[member].healthy_ms
        return healthy_ms is not None and healthy_ms >= self.policy.stable_after_ms

    def is_dead(self, member: NodeId) -> bool:
        return self._is_silent_for(member, self.policy.replace_after_ms)

    def is_stuck(self, member: NodeId) -> bool:
        """Whether the member still answers, but has been unhealthy without catching up for as long as a dead one is
        silent. A node with a hung or full disk or a wrong state may be so for ever."""
        seen = self.observations[member]
        return seen.answers and seen.stuck_ms >= self.policy.replace_after_ms

    def is_lost(self, member: NodeId) -> bool:
        """Whether another store answers at the member's address, or claims the id of the dead member elsewhere."""
        known, announced = self.nodes[member], self.announcements.get(member)
        if announced is None or announced.node.store_id == known.store_id or self.observations[member].answers:
            return False
        return announced.node.peer == known.peer or self.is_dead(member)

    def is_leaving(self, member: NodeId) -> bool:
        return member in self.announcements and self.announcements[member].is_leaving

    def is_managed(self, member: NodeId) -> bool:
        return MANAGED_TAG in self.nodes[member].tags

    def is_replica(self, member: NodeId) -> bool:
        """Whether the member has the tag ``vote=never``, in the membership or in a newer announcement."""
        announced = self.announcements.get(member)
        return VOTE_TAG in self.nodes[member].tags or (announced is not None and VOTE_TAG in announced.node.tags)

    def zone(self, member: NodeId) -> str | None:
        return self.nodes[member].tags.get(ZONE_TAG)

    def state(self, member: NodeId) -> MemberState:
        if self.is_healthy(member):
            return "stable" if self.is_stable(member) else "healthy"
        if self.observations[member].answers:
            return "lagging"
        return "lost" if self.is_lost(member) else "dead" if self.is_dead(member) else "silent"

    def tolerance(self) -> int:
        """The number of further voters that may fail; negative if no majority is healthy."""
        return min(sum(map(self.is_healthy, voters)) - (len(voters) // 2 + 1) for voters in self.membership.configs)

    def _can_commit(self) -> bool:
        """Whether a change could be committed. Regaining a healthy majority may need the vote of a wrong node."""
        storing = sum(self.is_healthy(voter) or self.observations[voter].is_storing for voter in self.voters)
        return 2 * storing > len(self.voters)

    def standbys(self) -> list[NodeId]:
        """The learners that may be promoted once they are healthy or stable. Their stores must be recorded, or they
        could lose their data unnoticed and still vote."""
        bound = (learner for learner in self.membership.learner_ids if self.nodes[learner].store_id is not None)
        return [
            learner
            for learner in bound
            if self.is_managed(learner) and not self.is_replica(learner) and not self.is_leaving(learner)
        ]

    def healthy_standbys(self) -> list[NodeId]:
        """The standbys that could vote now. One that was not compared yet might bring a wrong state."""
        return [each for each in self.standbys() if self.is_healthy(each) and self.observations[each].agrees]

    def _stable_standbys(self) -> list[NodeId]:
        return [standby for standby in self.healthy_standbys() if self.is_stable(standby)]

    def _unhealthy_voters(self) -> list[NodeId]:
        return [voter for voter in self.voters if not self.is_healthy(voter)]

    def _is_silent_for(self, member: NodeId, duration_ms: int) -> bool:
        seen = self.observations[member]
        return not seen.answers and seen.silent_ms >= duration_ms

    def _unevenness(self, voters: Iterable[NodeId]) -> int:
        """The sum of the squared numbers of voters in each zone. Voters without a zone count as one zone."""
        return sum(count**2 for count in Counter(map(self.zone, voters)).values())

    def _highest_priority(self, members: Iterable[NodeId]) -> int:
        return max((self.nodes[each].priority for each in members if self.observations[each].may_lead), default=0)

    def _fewest_types(self, members: Iterable[NodeId]) -> float:
        """The stored types of the oldest code that goes on running among ``members``. While a voter has old code, the
        new types are not recorded. Once they are, every node with old code stops."""
        running = (each for each in members if self.observations[each].answers and not self.is_leaving(each))
        return min((self.observations[each].stored_types for each in running), default=inf)

    def _keeping_code_of(self, members: Iterable[NodeId], choices: Iterable[set[NodeId]]) -> list[set[NodeId]]:
        fewest = self._fewest_types(members)
        return [voters for voters in choices if self._fewest_types(voters) <= fewest]

    # --- choosing voters ----------------------------------------------------------------------------------------------

    def _best(self, choices: Iterable[Iterable[NodeId]]) -> tuple[NodeId, ...] | None:
        """The best of several sets of voters: the healthiest, then the one with the fewest voters that want to go, the
        oldest code, the most even zones, the highest priority, the leader, and the lowest ids."""

        def rank(voters: tuple[NodeId, ...]) -> tuple[int, int, float, int, int, bool, tuple[NodeId, ...]]:
            healthy = [voter for voter in voters if self.is_healthy(voter)]
            going = sum(self.is_leaving(voter) or self.is_replica(voter) for voter in voters)
            priority = self._highest_priority(healthy)
            types = self._fewest_types(healthy)
            return -len(healthy), going, types, self._unevenness(healthy), -priority, self.leader not in voters, voters

        return min((tuple(sorted(choice)) for choice in choices), key=rank, default=None)

    def _swaps(self, voters: Iterable[NodeId], learners: Collection[NodeId]) -> list[set[NodeId]]:
        """All sets of voters that result from swapping one of ``voters`` for one of ``learners``."""
        return [{*self.voters, learner} - {voter} for voter in voters for learner in learners]

    def _step(self, rule: str, choices: Iterable[Iterable[NodeId]], why: str = "") -> Step | None:
        """The step to the best of ``choices``, or None if there is no choice. Without ``why``, the reason is the state
        of the demoted voter."""
        best = self._best(choices)
        if best is None:
            return None
        promoted = [voter for voter in best if voter not in self.voters]
        demoted = [voter for voter in self.voters if voter not in best]
        actions = [f"{verb} {', '.join(ids)}" for verb, ids in (("promote", promoted), ("demote", demoted)) if ids]
        return Step(rule, ReplaceAllVoters(best), f"{' and '.join(actions)}, because {why or self._describe(demoted)}")

    # --- rules --------------------------------------------------------------------------------------------------------

    def refill(self) -> Step | None:
        if len(self.voters) >= self.policy.voters or len(self.voters) % 2:
            return None
        return self._step("refill", ((*self.voters, one) for one in self._stable_standbys()), self._count())

    def replace(self) -> Step | None:
        gone = [voter for voter in self.voters if self.is_dead(voter) or self.is_stuck(voter) or self.is_lost(voter)]
        return self._step("replace", self._swaps(gone, self._stable_standbys()))

    def leave(self) -> Step | None:
        # A stopping voter cannot wait until a standby is stable.
        swaps = self._swaps(filter(self.is_leaving, self.voters), self.healthy_standbys())
        swaps = self._keeping_code_of(filter(self.is_healthy, self.standbys()), swaps)
        return self._step("leave", swaps or self._swaps(filter(self.is_replica, self.voters), self._stable_standbys()))

    def grow(self) -> Step | None:
        if len(self.voters) >= self.policy.voters or not len(self.voters) % 2:
            return None
        # Choose one after the other: trying all pairs of many standbys would block the event loop.
        standbys = self._stable_standbys()
        with_one = self._best((*self.voters, one) for one in standbys) or ()
        return self._step("grow", ((*with_one, other) for other in standbys if other not in with_one), self._count())

    def shrink(self) -> Step | None:
        if len(self.voters) <= self.policy.voters:
            return None
        # Drop one voter at a time: trying every subset of many voters would block the event loop.
        kept: tuple[NodeId, ...] | None = tuple(filter(self.is_healthy, self.voters))
        while kept is not None and len(kept) > self.policy.voters:
            kept = self._best(combinations(kept, len(kept) - 1))
        if kept is None or len(kept) < self.policy.voters:
            return None
        return self._step("shrink", [kept], self._count())

    def admit(self) -> Step | None:
        for node_id, announced in sorted(self.announcements.items()):
            if not announced.is_leaving and (step := self._admit(node_id, announced.node)) is not None:
                return step
        return None

    def _admit(self, node_id: NodeId, node: Node) -> Step | None:
        known = self.nodes.get(node_id)
        if known is None:
            if len(self.nodes) < MEMBERS_MAX:
                reason = f"add {node_id} at {node.peer} as a learner, because it has announced itself"
                return Step("admit", AddNodes({node_id: node}), reason)
            # Replaced instances would otherwise fill the cluster, and block admissions until they are forgotten.
            also = f" and {node_id} needs its place"
            return self._remove_stopped(self.membership.learner_ids) or self._forget(self.policy.replace_after_ms, also)
        if known.store_id is None and node.peer == known.peer and node_id not in self.voters:
            reason = f"record the store of the learner {node_id}, because the membership has none for it"
            return Step("admit", ReplaceLearner(node_id, node), reason)
        if node.store_id != known.store_id:
            if node_id in self.voters or not self.is_lost(node_id):
                return None
            # One entry does it. After a removal, the id would no longer be a member's, and might not match ``admit``.
            reason = f"let the learner {node_id} start again at {node.peer}, because it has a new store"
            return Step("admit", ReplaceLearner(node_id, node), reason)
        if node.peer != known.peer:
            if node_id != self.leader and not self._is_silent_for(node_id, self.policy.stable_after_ms):
                return None
            reason = f"move {node_id} to {node.peer}, because it no longer answers at {known.peer}"
            return Step("admit", SetNodes({node_id: node}), reason)
        if node.tags != known.tags:
            reason = f"update the tags of {node_id}, because it now has other tags than the membership records"
            return Step("admit", SetNodes({node_id: node}), reason)
        return None

    def drop(self) -> Step | None:
        if len(self.voters) <= 2:
            return None
        return self._step("drop", (set(self.voters) - {voter} for voter in self.voters if self.is_lost(voter)))

    def spread(self) -> Step | None:
        if not all(map(self.is_stable, self.voters)):
            return None
        swaps = self._swaps(self.voters, [each for each in self._stable_standbys() if self.zone(each) is not None])
        now = self._unevenness(self.voters)
        better = self._keeping_code_of(self.voters, (voters for voters in swaps if self._unevenness(voters) < now))
        return self._step("spread", better, "that spreads the voters more evenly over the zones")

    def prefer(self) -> Step | None:
        if not all(map(self.is_stable, self.voters)):
            return None
        highest = max(self.nodes[voter].priority for voter in self.voters)
        preferred = [each for each in self._stable_standbys() if self._highest_priority([each]) > highest]
        now = self._unevenness(self.voters)
        swaps = (voters for voters in self._swaps(self.voters, preferred) if self._unevenness(voters) <= now)
        kept = self._keeping_code_of(self.voters, swaps)
        return self._step("prefer", kept, "the standby has a higher priority than all voters")

    def forget(self) -> Step | None:
        replicas = filter(self.is_replica, self.membership.learner_ids)
        return self._remove_stopped(replicas) or self._forget(self.policy.forget_after_ms)

    def _remove_stopped(self, learners: Iterable[NodeId]) -> Step | None:
        """Remove those that have said that they stop, and are silent. They must be able to return by themselves."""
        stopped = tuple(
            each
            for each in filter(self.is_leaving, learners)
            if self.is_managed(each) and self.policy.admits(each) and self._is_silent_for(each, STOPPED_AFTER_MS)
        )
        reason = f"remove {', '.join(stopped)}, because {'they have' if stopped[1:] else 'it has'} stopped"
        return Step("forget", RemoveNodes(stopped), reason) if stopped else None

    def _forget(self, after_ms: int, also: str = "") -> Step | None:
        """Remove the managed learner that has been silent longest, if that is at least ``after_ms``."""
        learners = filter(self.is_managed, self.membership.learner_ids)
        silent = [each for each in learners if self._is_silent_for(each, after_ms) and each not in self.announcements]
        if not silent:
            return None
        learner = max(silent, key=lambda each: self.observations[each].silent_ms)
        reason = f"remove the learner {learner}, because {self._describe([learner])}{also}"
        return Step("forget", RemoveNodes((learner,)), reason)

    # --- reasons ------------------------------------------------------------------------------------------------------

    def _count(self) -> str:
        return f"the goal is {self.policy.voters} voters and the cluster has {len(self.voters)}"

    def _describe(self, members: Iterable[NodeId]) -> str:
        return ", ".join(f"{member} {self._condition(member)}" for member in members)

    def _condition(self, member: NodeId) -> str:
        state = self.state(member)
        if state == "lost":
            return "has lost its store"
        if self.is_leaving(member):
            return "is stopping"
        if state in ("silent", "dead"):
            return f"has been silent for {self.observations[member].silent_ms // 1000} s"
        if (flaw := self.observations[member].flaw) is not None:
            return flaw
        if member in self.voters and self.is_stuck(member):
            return f"has stored nothing for {self.observations[member].stuck_ms // 1000} s"
        if state == "lagging":
            return "has not caught up"
        if self.is_replica(member):
            return "has the tag vote=never"
        if member not in self.voters and not self.observations[member].agrees:
            return "was not yet found to have the state of the voters"
        return "is stable" if state == "stable" else f"is not yet healthy for {self.policy.stable_after_ms / 1000:g} s"

    def _obstacle(self) -> str | None:
        """What keeps the cluster from its goal when no rule applies; None if nothing does."""
        goal = self.policy.voters
        unhealthy = self._unhealthy_voters()
        stable = self._stable_standbys()
        coming = self._describe(each for each in self.standbys() if each not in stable and not self.is_dead(each))
        if len(self.voters) > goal:
            return f"{self._count()}, but fewer than {goal} of them are healthy: {self._describe(unhealthy)}"
        if len(self.voters) < goal:
            needed = "two stable standbys are" if len(self.voters) % 2 else "a stable standby is"
            return f"{self._count()}, and {needed} needed: {coming or 'start more nodes with join'}"
        wanted_out = [
            voter for voter in self.voters if self.is_dead(voter) or self.is_stuck(voter) or self.is_replica(voter)
        ]
        if wanted_out:
            healthy = len(self.voters) - len(unhealthy)
            lower = f", or lower the goal to {healthy - 1 + healthy % 2} voters" if 3 <= healthy < goal else ""
            advice = coming or f"start another node with join{lower}"
            return f"{self._describe(wanted_out)}, but no stable standby can take over: {advice}"
        if unhealthy:
            seconds = self.policy.replace_after_ms / 1000
            return f"{self._describe(unhealthy)}; a voter is replaced only after {seconds:g} s of silence"
        if len(self.nodes) >= MEMBERS_MAX and (new := sorted(self.announcements.keys() - self.nodes.keys())):
            return f"{', '.join(new)} cannot join, because the cluster has {MEMBERS_MAX} members: remove one"
        return None
