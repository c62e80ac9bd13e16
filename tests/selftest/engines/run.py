"""Plays a scenario (timed faults and client operations) on simulated Raft engines, and checks that they recover."""

import random

from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.script import EngineAction
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import ReplaceAllVoters
from selftest.engines.harness import EngineHarness, join, perform
from selftest.engines.lasting import check_lasting_fault
from selftest.engines.scenario import EngineScenario, plan
from selftest.report import SeedReport, Violation

FOR_EVER = 1e9
ENGINE_CALM_SECONDS = 3.0
SUCCESSOR_SECONDS = 10.0


def run_seed(seed: int, profile: str = "mixed", *, seconds: float = 15.0) -> SeedReport:
    """Generate the faults and client operations for ``seed``, play them, and return the result."""
    return run(plan(seed, profile, seconds=seconds))


def run(scenario: EngineScenario) -> SeedReport:
    """Play ``scenario`` and return the result. A violated rule is returned in the report, not raised."""
    violation = None
    harness = None
    try:
        harness = EngineHarness(scenario)
        play(harness)
    except Exception as error:
        violation = Violation.of(error, 0.0 if harness is None else round(harness.now, 6))
    return SeedReport(
        ring="engine",
        seed=scenario.seed,
        profile=scenario.profile,
        violation=violation,
        trace_hash="" if harness is None else harness.trace_hash,
        coverage={} if harness is None else dict(sorted(harness.seen.items())),
        simulated_s=0.0 if harness is None else round(harness.now, 6),
        steps=0 if harness is None else harness.steps,
        actions=len(scenario.actions),
        operations=0 if harness is None else harness.operations,
    )


def play(harness: EngineHarness) -> None:
    """Play the faults and client operations of the scenario, then check that the cluster recovers.

    The nodes must converge without new writes (V1, V4), no further election may happen (V11), and writes and reads must
    succeed (V2). Unless the scenario's ``ending`` is "all", a quorum must achieve this without the other nodes (V3).

    Raises: InvariantBroken.
    """
    scenario = harness.scenario
    harness.run(scenario.seconds)
    if scenario.ends_early:
        return
    if scenario.purge_at_end:
        _purge_everything(harness)
    dead = _end(harness)
    harness.settle(dead=dead)
    # A leadership transfer may still be running. Let it finish, so that its election does not count against V11.
    harness.run(1.0)
    leader = harness.settle(dead=dead)
    if not leader.effective.is_voter(leader.config.id):
        raise InvariantBroken(f"S20: {leader.config.id} leads a cluster in which it has no vote: {harness.describe()}")
    won = harness.seen["election won"]
    harness.run(ENGINE_CALM_SECONDS)
    if harness.seen["election won"] != won:
        raise InvariantBroken(f"V11: an election in calm: {harness.describe()}")
    if not dead:
        _transfer_to_a_deaf_node(harness)
    written, read = harness.seen["write accepted"], harness.seen["read confirmed"]
    for number in range(3):
        perform(harness, EngineAction(0.0, "write", count=2))
        perform(harness, EngineAction(0.0, "read"))
        harness.run(0.2 + 0.1 * number)
    harness.settle(dead=dead)
    if harness.seen["write accepted"] == written or harness.seen["read confirmed"] == read:
        raise InvariantBroken(f"V2: nothing is served in calm: {harness.describe()}")
    if not dead:
        _lose_the_leader(harness)
        _let_everybody_vote(harness)
        if len(harness.nodes) >= 4 and harness.stream("abandoned promotion").random() < 0.5:
            _abandon_a_promotion(harness)
            _let_everybody_vote(harness)
        if scenario.lasting and len(harness.nodes) >= 3:
            check_lasting_fault(harness)
    harness.seen[f"recovered: {scenario.ending}"] += 1


def _transfer_to_a_deaf_node(harness: EngineHarness) -> None:
    """Check that a leadership transfer ends even if its target does not answer."""
    leader = harness.leader()
    assert leader is not None
    others = [voter for voter in leader.effective.voter_ids if voter != leader.config.id]
    if others:
        each = harness.nodes[leader.config.id]
        harness.deaf[others[0]] = harness.now + 1.0
        leader.handle_transfer_leader(others[0], 0, harness.clock(each))
        harness.carry_out(each)
        harness.run(3.0)
        harness.settle()


def _lose_the_leader(harness: EngineHarness) -> None:
    """Crash the leader, and check that another node takes over in time (V5)."""
    leader = harness.leader()
    assert leader is not None
    if len(leader.effective.voter_ids) < 3 or leader.effective.is_joint:
        return
    lost = leader.config.id
    harness.crash(harness.nodes[lost], FOR_EVER, 0)
    harness.dead.add(lost)
    try:
        harness.settle(SUCCESSOR_SECONDS, dead=frozenset({lost}))
    except InvariantBroken as error:
        raise InvariantBroken(f"V5: no successor: {error}") from None
    harness.dead.discard(lost)


def _abandon_a_promotion(harness: EngineHarness) -> None:
    """Check V3 with two of three voters and a learner, where only the learner can win.

    A leader is cut off as it begins to promote the learner. Its successor dies when only the learner has its entry.
    """
    first = harness.settle()
    others = [each for each in sorted(harness.nodes) if each != first.config.id]
    learner, followers = others[0], others[1:3]

    def change_voters(*voters: NodeId) -> None:
        each = harness.nodes[first.config.id]
        change = ReplaceAllVoters((each.id, *voters))
        first.handle_change_membership(change, retain=True, force=True, store_ids={}, now=harness.clock(each))
        harness.carry_out(each)

    change_voters(*followers)
    harness.run(2.0)
    harness.settle()
    harness.parted.append((frozenset({first.config.id}), FOR_EVER))
    change_voters(*followers, learner)
    deadline = harness.now + SUCCESSOR_SECONDS
    while (second := harness.leader()) is None or second is first:
        if harness.now > deadline:
            raise InvariantBroken(f"V5: no successor: {harness.describe()}")
        harness.run(0.001)
    harness.parted.append((frozenset({second.config.id, learner}), FOR_EVER))
    harness.run(0.4)
    dead = frozenset({second.config.id, *others[3:]})
    for node_id in sorted(dead):
        harness.dead.add(node_id)
        harness.nodes[node_id].forget()
    try:
        harness.settle(SUCCESSOR_SECONDS, dead=dead)
    except InvariantBroken as error:
        raise InvariantBroken(f"V3: no leader after an abandoned promotion: {error}") from None
    harness.run(1.0)
    if not (last := harness.settle(dead=dead)).effective.is_voter(last.config.id):
        raise InvariantBroken(f"S20: {last.config.id} keeps leading without a vote: {harness.describe()}")
    harness.dead.clear()


def _purge_everything(harness: EngineHarness) -> None:
    """The leader builds a snapshot and purges its log while one node receives nothing."""
    leader = harness.leader()
    others = [each for each in sorted(harness.nodes) if leader is None or each != leader.config.id]
    if others:
        harness.deaf[random.Random(f"deaf {harness.scenario.seed}").choice(others)] = harness.now + 1.2
    perform(harness, EngineAction(0.0, "write", count=9))
    harness.run(0.4)
    for each in harness.nodes.values():
        if each.engine is not None and each.engine.is_leader:
            each.engine.handle_trigger_snapshot()
            harness.carry_out(each)
    harness.run(0.8)
    for each in harness.nodes.values():
        if each.engine is not None and each.engine.is_leader:
            each.engine.handle_trigger_purge(each.engine.state.log.last_index, harness.clock(each))
            harness.carry_out(each)


def _let_everybody_vote(harness: EngineHarness) -> None:
    """Check V7: membership changes lead to a membership that is not joint and in which every node votes."""
    everybody = tuple(sorted(harness.nodes))
    for _ in range(8):
        leader = harness.settle()
        if leader.effective.configs == (everybody,):
            return
        join(harness, leader)
        harness.run(0.5)
    raise InvariantBroken(f"V7: the membership does not become {everybody}: {harness.describe()}")


def _end(harness: EngineHarness) -> frozenset[NodeId]:
    """End the temporary faults before the recovery, and return the nodes that must not take part in it.

    Unless the scenario's ``ending`` is "all", the nodes outside one quorum are disabled for good and returned.
    """
    harness.mute.clear()
    harness.deaf.clear()
    harness.heal()
    ending = harness.scenario.ending
    if ending == "all" or not harness.invariants.committed:
        # All nodes take part. If nothing is committed, perhaps only one node knows the membership, so no node can be
        # spared.
        return frozenset()
    outside = frozenset(harness.nodes) - _core(harness)
    for node_id in sorted(outside):
        if ending == "core_dead":
            harness.dead.add(node_id)
            harness.nodes[node_id].forget()
        elif ending == "core_mute":
            harness.mute[node_id] = FOR_EVER
        else:
            harness.deaf[node_id] = FOR_EVER
    return outside


def _core(harness: EngineHarness) -> frozenset[NodeId]:
    """Return a set of nodes that is a quorum in the effective and the committed membership of every running node."""
    held = [each.engine.state.membership for each in harness.nodes.values() if each.engine is not None]
    memberships = [stored.membership for each in held for stored in (each.effective, each.committed)]
    ids = sorted(harness.nodes)
    random.Random(f"core {harness.scenario.seed}").shuffle(ids)
    core: set[NodeId] = set()
    for node_id in ids:
        if all(members.is_quorum(core) for members in memberships if members.configs):
            break
        core.add(node_id)
    return frozenset(core)
