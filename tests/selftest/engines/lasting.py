"""Gives a cluster of engines one fault that never ends, and checks that its healthy voters commit (V18, V19).

The bounds are those for whole nodes. None is read from the engine.
"""

from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.script import EngineAction
from raftkit_core.types.log_id import index_of
from selftest.engines.harness import EngineHarness, perform
from selftest.nodes.lasting import RECOVERY_SECONDS, SLOW_ELECTION_SECONDS, STEADY_SECONDS

APPEND_SECONDS = 2.0
"""The timeout of a node's appends. The harness's own is shorter than a slow disk's write."""
WRITE_PAUSE_SECONDS = 2.0
COMMIT_SECONDS = 10.0


def check_lasting_fault(harness: EngineHarness) -> None:
    """Begin the scenario's lasting fault in a cluster whose nodes all vote. Raises: InvariantBroken."""
    kind = harness.scenario.lasting
    leader = harness.nodes[harness.settle().config.id]
    followers = [each for each in harness.nodes.values() if each is not leader]
    harness.call_timeout = APPEND_SECONDS
    if kind == "sends_no_large_frames":
        leader.sends_entries = False
        _write_for(harness, RECOVERY_SECONDS)
    else:
        seconds = harness.stream("lasting fault").uniform(0.5, 3.0 if kind == "slow_followers" else 1.8)
        for each in followers[:1] if kind == "election_with_a_slow_disk" else followers:
            each.write_seconds = seconds
        if kind != "slow_followers":
            harness.dead.add(leader.id)
            leader.forget()
            _write_for(harness, SLOW_ELECTION_SECONDS)

    rule = "V19" if kind == "slow_followers" else "V18"
    engines = [each.engine for each in followers if each.engine is not None]
    term = max(engine.vote.term for engine in engines)
    for _ in range(int(STEADY_SECONDS / COMMIT_SECONDS)):
        before = [index_of(engine.state.applied) for engine in engines]
        _write_for(harness, COMMIT_SECONDS)
        if max(engine.vote.term for engine in engines) != term:
            raise InvariantBroken(f"{rule}: with {kind}, a term has begun: {harness.describe()}")
        is_stuck = any(index_of(engine.state.applied) == index for engine, index in zip(engines, before, strict=True))
        if is_stuck and rule == "V18":  # followers whose writes exceed an append's timeout are not healthy
            raise InvariantBroken(f"{rule}: with {kind}, a voter applies nothing: {harness.describe()}")
    harness.seen[f"lasting: {kind}"] += 1


def _write_for(harness: EngineHarness, seconds: float) -> None:
    for _ in range(int(seconds / WRITE_PAUSE_SECONDS)):
        perform(harness, EngineAction(0.0, "write", count=1))
        harness.run(WRITE_PAUSE_SECONDS)
