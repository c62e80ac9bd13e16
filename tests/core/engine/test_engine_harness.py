"""Several engines in a seeded simulation, with their disks checked after every step."""

import msgspec
import pytest

from raftkit_core.testing.simulation.script import NO_FAULTS, EngineAction
from raftkit_core.types.log_id import index_of
from selftest.engines.harness import EngineHarness
from selftest.engines.run import run, run_seed
from selftest.engines.scenario import ENGINE_PROFILES, EngineScenario, plan

pytestmark = pytest.mark.slow

SEEDS_PER_TEST = 10


@pytest.mark.claim("api-defensive-6")
@pytest.mark.parametrize("first", range(0, 30, SEEDS_PER_TEST))
@pytest.mark.thorough(unless="^0$")
def test_faults_break_no_invariant_and_the_cluster_recovers(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        report = run_seed(seed)
        assert report.violation is None, f"seed {seed}: {report.violation}"


@pytest.mark.parametrize(
    ("seed", "profile"),
    [
        # A checker wrongly reported a vote as granted before it was durable: another leader of the same term had
        # replaced that vote.
        (1331, "mixed"),
        # A checker wrongly required a leader that won late to hold entries that a newer leader had committed.
        (646, "mixed"),
        # The harness did not shrink its requests as a node does, so retries to slow disks kept timing out.
        (161847366, "mixed"),
    ],
)
@pytest.mark.thorough(unless="646-mixed")
def test_a_seed_that_once_failed_passes(seed: int, profile: str) -> None:
    assert run_seed(seed, profile).violation is None


@pytest.mark.parametrize("profile", ENGINE_PROFILES)
@pytest.mark.thorough(unless="^quiet$")
def test_every_simulation_profile_runs_operations_without_a_violation(profile: str) -> None:
    reports = [run_seed(seed, profile, seconds=5.0) for seed in range(3)]
    assert all(report.violation is None for report in reports)
    assert sum(report.operations for report in reports) > 0


def test_a_healthy_cluster_elects_once_and_commits_everything() -> None:
    writes = [EngineAction(0.3 + 0.05 * number, "write", count=4) for number in range(60)]
    ring = EngineHarness(EngineScenario(seed=1, voters=5, actions=writes, seconds=4.0, faults=NO_FAULTS))
    ring.run(4.0)
    leader = ring.settle()
    assert len(ring.invariants.leaders) == 1
    assert index_of(leader.state.committed) > 100


@pytest.mark.claim("rule-engine-pure-function", "rule-randomness-handed", "api-asyncruntime")
def test_the_same_seed_gives_the_same_run() -> None:
    assert run_seed(7) == run_seed(7)
    assert run_seed(7).trace_hash != run_seed(8).trace_hash


def test_a_scenario_survives_serialization() -> None:
    scenario = plan(5)
    again = msgspec.json.decode(msgspec.json.encode(scenario), type=EngineScenario)
    assert again == scenario
    assert run(again).trace_hash == run(scenario).trace_hash
