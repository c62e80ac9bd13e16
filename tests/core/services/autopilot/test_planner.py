"""The planner alone: its steps on random clusters, and the limit of members."""

from collections import Counter
from random import Random

import pytest

from raftkit_core import AutopilotPolicy
from raftkit_core.services.autopilot.planner import Announced, Observation, Step, Wait, plan
from raftkit_core.types.autopilot import MANAGED_TAG
from raftkit_core.types.membership import Membership, Node, RemoveNodes, ReplaceAllVoters, ReplaceLearner

STABLE = Observation(answers=True, healthy_ms=10**6)
DEAD = Observation(silent_ms=10**6)
STATES = [
    *[STABLE] * 8,
    Observation(answers=True, healthy_ms=5),
    Observation(answers=True),
    Observation(answers=True, stuck_ms=10**6),
    Observation(silent_ms=5000),
    DEAD,
    Observation(silent_ms=10**9),
]


def node(node_id: str, store: str = "old", **tags: str) -> Node:
    return Node(node_id, store_id=store, tags={MANAGED_TAG: "true", **tags})


def random_cluster(random: Random) -> tuple[Membership, dict[str, Observation], dict[str, Announced]]:
    ids = [f"n{number}" for number in range(random.randint(1, 10))]
    nodes = {each: node(each, zone=random.choice("abc"), priority=random.choice("1125")) for each in ids}
    for each in random.sample(ids, random.randint(0, 1)):
        nodes[each] = random.choice((Node(each, store_id="old"), node(each, vote="never")))
    seen = {each: random.choice(STATES) for each in ids} | {"n0": STABLE}
    announced = {"new": Announced(node("new"))} if random.random() < 0.3 else {}
    for each in random.sample(ids, min(len(ids), random.randint(0, 3))):
        is_up = seen[each].answers
        announced[each] = Announced(nodes[each], True) if is_up else Announced(node(each, "new"))
    return Membership.of([ids[: random.randint(1, len(ids))]], nodes), seen, announced


@pytest.mark.slow
def test_on_random_clusters_the_steps_are_safe_and_end() -> None:
    rules: Counter[str] = Counter()
    for seed in range(600):
        random = Random(seed)
        policy = AutopilotPolicy(random.choice((3, 5, 7)))
        members, seen, announced = random_cluster(random)
        for _ in range(40):
            step = plan(policy, members, "n0", seen, announced)
            if isinstance(step, Wait):
                break
            rules[step.rule] += 1
            members = checked_step(policy, members, seen, step)
        else:
            raise AssertionError(f"the steps of seed {seed} do not end")
    assert len(rules) == 10


def checked_step(policy: AutopilotPolicy, before: Membership, seen: dict[str, Observation], step: Step) -> Membership:
    """Check ``step`` and return the membership after it. A node that it admits becomes stable at once."""
    change, old = step.change, before.voter_ids

    def tolerance(voters: tuple[str, ...]) -> int:
        return sum(seen[each].healthy_ms is not None for each in voters) - len(voters) // 2 - 1

    if isinstance(change, ReplaceAllVoters):
        for promoted in set(change.ids) - set(old):
            assert seen[promoted] == STABLE or (step.rule == "leave" and seen[promoted].healthy_ms is not None)
            assert before.nodes[promoted].tags.keys() & {MANAGED_TAG, "vote"} == {MANAGED_TAG}
        assert tolerance(change.ids) >= (0 if step.rule == "shrink" else tolerance(old)) >= 0
        assert len(change.ids) >= min(len(old), 2 if step.rule == "drop" else policy.voters)
        assert len(change.ids) <= max(len(old), policy.voters)
        return Membership.of([change.ids], before.nodes)
    if isinstance(change, RemoveNodes):
        assert all(seen[each].silent_ms >= policy.forget_after_ms and before.nodes[each].tags for each in change.ids)
        return Membership.of([old], {each: known for each, known in before.nodes.items() if each not in change.ids})
    nodes = {change.id: change.node} if isinstance(change, ReplaceLearner) else change.nodes
    assert not nodes.keys() & set(old)
    seen.update(dict.fromkeys(nodes, STABLE))
    return Membership.of([old], before.nodes | nodes)


def test_a_full_cluster_forgets_a_dead_learner_early_for_a_new_node_and_otherwise_says_that_it_is_full() -> None:
    nodes = {f"n{number:02}": node(f"n{number:02}") for number in range(64)}
    members, seen = Membership.of([list(nodes)[:3]], nodes), dict.fromkeys(nodes, STABLE)
    new = {"new": Announced(node("new"))}
    assert plan(AutopilotPolicy(), members, "n00", seen, new) == Wait(
        "new cannot join, because the cluster has 64 members: remove one"
    )
    assert plan(AutopilotPolicy(), members, "n00", seen | {"n07": DEAD}, new).change == RemoveNodes(("n07",))
    assert plan(AutopilotPolicy(), members, "n00", seen | {"n07": DEAD}, {}) == Wait(None)


def test_a_preferred_standby_gets_no_vote_while_it_should_not_lead() -> None:
    nodes = {"n0": node("n0"), "n1": node("n1"), "n2": node("n2"), "n3": node("n3", priority="5")}
    members = Membership.of([["n0", "n1", "n2"]], nodes)
    seen = dict.fromkeys(nodes, STABLE)
    assert plan(AutopilotPolicy(3), members, "n0", seen, {}).change == ReplaceAllVoters(("n0", "n1", "n3"))
    seen["n3"] = STABLE._replace(may_lead=False)
    assert plan(AutopilotPolicy(3), members, "n0", seen, {}) == Wait()
