"""Describes the planner's view for operators, and for the nodes that announce themselves."""

from collections import Counter

from raftkit_core.services.autopilot.planner import Situation, Step, Wait
from raftkit_core.types.autopilot import RESERVED_TAGS, Applicant, AutopilotPolicy, AutopilotStatus, MemberHealth
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import ReplaceAllVoters


def status_of(
    situation: Situation, decision: Step | Wait | None, applicants: list[Applicant], barred: list[NodeId]
) -> AutopilotStatus:
    """Build the status. ``decision`` is None while autopilot is off."""
    voters = situation.voters
    is_met = len(voters) == situation.policy.voters and all(map(situation.is_healthy, voters))
    return AutopilotStatus(
        leader=situation.leader,
        policy=None if decision is None else situation.policy,
        next_step=decision.reason if isinstance(decision, Step) else None,
        blocked=(decision.reason or _awaited(situation, applicants)) if isinstance(decision, Wait) else None,
        is_goal_met=decision is None or is_met,
        tolerance=max(situation.tolerance(), 0),
        critical_zone=_critical_zone(situation),
        members=[
            MemberHealth(
                id=member,
                voter=member in voters,
                managed=situation.is_managed(member),
                zone=situation.zone(member),
                state=situation.state(member),
                leaving=situation.is_leaving(member),
                silent_ms=situation.observations[member].silent_ms,
                tags={name: value for name, value in node.tags.items() if not name.startswith(RESERVED_TAGS)},
            )
            for member, node in situation.nodes.items()
        ],
        applicants=applicants,
        barred=barred,
    )


def _awaited(situation: Situation, applicants: list[Applicant]) -> str | None:
    """The step that only needs time, although the goal is met; None if there is none."""
    stable_ms = situation.policy.stable_after_ms
    for each in applicants:
        if each.refusal is not None or situation.is_leaving(each.id):
            continue
        known, announced = situation.nodes.get(each.id), situation.announcements.get(each.id)
        if announced is None:
            return f"{each.id} is no longer refused, and is admitted when it asks again"
        if known is not None and known.store_id == announced.node.store_id:
            return f"{each.id} moves to {each.peer} once {known.peer} has been silent for {stable_ms / 1000:g} s"
        return f"{each.id} has a new store, and is taken back once the old one has stopped answering"
    later = {
        member: seen._replace(healthy_ms=stable_ms) if seen.answers else seen
        for member, seen in situation.observations.items()
    }
    step = Situation(situation.policy, situation.membership, situation.leader, later, situation.announcements).spread()
    if step is None or not isinstance(step.change, ReplaceAllVoters):
        return None
    (promoted,) = set(step.change.ids) - set(situation.voters)
    return f"{promoted} takes a vote once {'all voters are' if situation.is_stable(promoted) else 'it is'} stable"


def _critical_zone(situation: Situation) -> str | None:
    """The zone with the most healthy voters, if the others are not a quorum without them."""
    zones = Counter(situation.zone(voter) for voter in situation.voters if situation.is_healthy(voter))
    return next((zone for zone, count in zones.most_common() if zone and count > situation.tolerance()), None)


def policy_text(policy: AutopilotPolicy) -> str:
    return (
        f"{policy.voters} voters, admit {' '.join(policy.admit) or 'no new node'},"
        f" stable after {policy.stable_after_ms / 1000:g} s, replace after {policy.replace_after_ms / 1000:g} s,"
        f" forget after {policy.forget_after_ms / 1000:g} s"
    )


def why_not_ready(situation: Situation, decision: Step | Wait, node_id: NodeId) -> str | None:
    """Why an admitted node is not ready yet; None if it is. An orchestrator stops the next node as soon as this one is
    ready, so a learner is ready only while the cluster does not need its vote."""
    known, announced = situation.nodes.get(node_id), situation.announcements.get(node_id)
    if known is None or announced is None or announced.node != known:
        what = "it" if known is None else "its present store, address or tags"
        return f"the membership does not record {what} yet" + (
            "" if decision.reason is None else f"; autopilot: {decision.reason}"
        )
    if not situation.is_healthy(node_id):
        return f"it {situation.observations[node_id].flaw or 'has not caught up yet'}"
    if situation.membership.is_joint:
        return "a membership change is under way"
    voters = situation.voters
    if node_id in voters or (len(voters) % 2 and all(map(situation.is_healthy, voters))):
        return None
    return "it is a learner, and the cluster has not regained its failure tolerance"


def why_not_stop(situation: Situation, node_id: NodeId) -> str | None:
    """Why a leaving node should not stop yet; None if it may."""
    if node_id not in situation.voters:
        return None
    if situation.membership.is_joint:
        return "a membership change is under way"
    can_swap = situation.tolerance() >= 0 and any(map(situation.is_healthy, situation.standbys()))
    return "a standby is about to take its vote" if can_swap else None
