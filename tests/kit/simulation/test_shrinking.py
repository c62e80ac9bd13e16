"""Failing scenarios are shortened and saved as tests."""

import os

import msgspec
import pytest

from raftkit_core.testing.simulation.runtime_scenario import RuntimeScenario
from raftkit_core.testing.simulation.script import LEADER, Disks, EngineAction, Weather
from selftest import worker
from selftest.engines.scenario import EngineScenario, plan
from selftest.harnesses import HARNESSES
from selftest.mutants.score import load, seeds_to_try
from selftest.replaying import pytest_file, replay, run_one, to_text
from selftest.report import SeedReport, Violation
from selftest.shrink import shrink
from selftest.worker import Job, carry_out


def scenario(*kinds: str) -> EngineScenario:
    actions = [EngineAction(float(number), kind, "n1", pick=number) for number, kind in enumerate(kinds)]  # type: ignore[arg-type]
    return EngineScenario(seed=1, voters=3, spares=1, actions=actions, seconds=60.0, ending="core_dead")


def finding_seed(ring, mutant, profile, seconds):
    for seed in seeds_to_try(mutant, load()[mutant]):
        if run_one(ring, HARNESSES[ring].plan(seed, profile, seconds=seconds), mutant).violation is not None:
            return seed
    pytest.fail(f"no seed finds {mutant}")


def test_only_needed_actions_are_left() -> None:
    given = scenario(*(["write"] * 20), "crash", *(["cut"] * 20), "purge", "pause")

    def fails(shorter: EngineScenario) -> bool:
        kinds = [action.kind for action in shorter.actions]
        return "crash" in kinds and "purge" in kinds and kinds.index("crash") < kinds.index("purge")

    shrunk = shrink(given, fails)
    assert [action.kind for action in shrunk.scenario.actions] == ["crash", "purge"]
    assert (shrunk.scenario.voters, shrunk.scenario.spares, shrunk.scenario.ending) == (1, 0, "all")
    assert shrunk.scenario.seconds < 60
    assert shrunk.is_finished
    assert shrunk.runs < 100


def test_actions_of_removed_nodes_are_removed() -> None:
    given = msgspec.structs.replace(
        scenario("crash"), actions=[EngineAction(1.0, "crash", "n4"), EngineAction(2.0, "write")]
    )
    shrunk = shrink(given, lambda shorter: any(action.kind == "write" for action in shorter.actions))
    assert shrunk.scenario.spares == 0
    assert [action.kind for action in shrunk.scenario.actions] == ["write"]


def test_the_best_scenario_so_far_is_returned_at_the_deadline() -> None:
    shrunk = shrink(scenario("write", "write"), lambda shorter: True, seconds=-1)
    assert (len(shrunk.scenario.actions), shrunk.is_finished, shrunk.runs) == (2, False, 0)


@pytest.mark.slow
@pytest.mark.parametrize("ring", sorted(HARNESSES))
@pytest.mark.thorough(unless="engine")
def test_a_scenario_saved_as_text_loads_and_replays_unchanged(ring: str) -> None:
    given = HARNESSES[ring].plan(5, seconds=2.0)
    text = to_text(given)
    assert msgspec.json.decode(text, type=HARNESSES[ring].scenario) == given
    assert replay(ring, text).trace_hash == run_one(ring, given).trace_hash


def test_unneeded_settings_are_reset() -> None:
    given = HARNESSES["runtime"].plan(1, "swarm", seconds=3.0)
    given = msgspec.structs.replace(given, weather=msgspec.structs.replace(given.weather, loss=0.1, tail=0.03))

    def fails(shorter: RuntimeScenario) -> bool:
        return shorter.weather.loss > 0 and any(action.key == "k1" for action in shorter.actions)

    shrunk = shrink(given, fails).scenario
    assert [action.key for action in shrunk.actions] == ["k1"]
    assert shrunk.weather == Weather(loss=0.1)
    assert (shrunk.disks, shrunk.config, shrunk.ends_early) == (Disks(), {}, True)
    assert shrunk.seconds < 1.5


def test_nothing_is_run_twice_and_no_more_than_allowed() -> None:
    tried: list[bytes] = []

    def fails(shorter: EngineScenario) -> bool:
        tried.append(msgspec.json.encode(shorter))
        return any(action.kind == "crash" for action in shorter.actions)

    shrunk = shrink(scenario(*(["write"] * 30), "crash"), fails)
    assert len(tried) == len(set(tried)) == shrunk.runs
    few = shrink(scenario(*(["write"] * 30), "crash"), fails, runs=5)
    assert (few.runs, few.is_finished) == (5, False)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork(): candidates are tried one by one")
@pytest.mark.filterwarnings("ignore:This process.*is multi-threaded:DeprecationWarning")
def test_parallel_runs_give_the_same_result() -> None:
    def fails(shorter: EngineScenario) -> bool:
        kinds = [action.kind for action in shorter.actions]
        return "crash" in kinds and "pause" in kinds

    given = scenario(*(["write"] * 9), "crash", *(["cut"] * 9), "pause")
    assert shrink(given, fails, width=2).scenario == shrink(given, fails).scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ring", "mutant"),
    [
        ("engine", "commit-minus-one"),
        ("engine", "grant-every-vote"),
        ("runtime", "vote-left-out-of-the-batch"),
        ("runtime", "answered-when-appended"),
    ],
)
@pytest.mark.thorough
def test_real_failures_shrink_in_few_runs_and_still_need_the_planted_bug(ring: str, mutant: str) -> None:
    profile, seconds = load()[mutant].profile, HARNESSES[ring].seconds
    seed = finding_seed(ring, mutant, profile, seconds)
    given = HARNESSES[ring].plan(seed, profile, seconds=seconds)
    shrunk = shrink(given, lambda shorter: run_one(ring, shorter, mutant).violation is not None, seconds=60, runs=80)
    assert len(shrunk.scenario.actions) <= 5
    assert run_one(ring, shrunk.scenario, mutant).violation is not None
    assert run_one(ring, shrunk.scenario).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("ring", sorted(HARNESSES))
def test_a_single_node_and_an_early_end_are_no_violation(ring: str) -> None:
    """A shrinker may produce such scenarios, and they must run."""
    given = HARNESSES[ring].plan(0, seconds=3.0)
    left = [action for action in given.actions if action.node in ("", "n1", LEADER)]
    alone = msgspec.structs.replace(given, voters=1, spares=0, actions=left, ends_early=True)
    assert run_one(ring, alone).violation is None
    assert run_one(ring, msgspec.structs.replace(given, actions=[], ends_early=True)).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("ring", sorted(HARNESSES))
@pytest.mark.thorough
def test_the_saved_test_fails_with_the_bug_and_names_what_is_wrong(ring: str) -> None:
    mutant = {"engine": "commit-minus-one", "runtime": "vote-left-out-of-the-batch"}[ring]
    seed = finding_seed(ring, mutant, "mixed", 3.0)
    done = carry_out(Job(1, ring, seed, seconds=3.0, mutant=mutant, shrink_s=20.0, command="python tests/selftest"))
    assert done.report.violation is not None
    assert done.script_actions <= 25
    space: dict[str, object] = {}
    exec(compile(done.script, "test_saved.py", "exec"), space)
    (test,) = (value for name, value in space.items() if name.startswith("test_"))
    with pytest.raises(AssertionError, match=r"S\d+ at"):
        test()  # type: ignore[operator]
    space = {}
    exec(compile(done.script.replace(f', mutant="{mutant}"', ""), "test_saved.py", "exec"), space)
    (test,) = (value for name, value in space.items() if name.startswith("test_"))
    test()  # type: ignore[operator]


def test_a_correct_scenario_is_neither_shortened_nor_saved() -> None:
    done = carry_out(Job(1, "engine", 3, seconds=2.0, shrink_s=20.0))
    assert (done.report.violation, done.script) == (None, "")


def test_shortening_keeps_the_kind_of_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The scenario loses a write. A shorter one that merely has no leader must not be accepted in its place."""

    def judged(ring: str, scenario: EngineScenario, mutant: str | None = None) -> SeedReport:
        kinds = [action.kind for action in scenario.actions]
        violation = Violation("S7", "S7 lost") if "write" in kinds else Violation("V1", "V1 no calm")
        return SeedReport(ring, scenario.seed, "", violation, "", {}, 0.0, 0, len(kinds))

    monkeypatch.setattr(worker, "run_one", judged)
    given = msgspec.to_builtins(scenario("crash", "write", "cut"))
    done = worker.carry_out(Job(1, "engine", 3, shrink_s=20.0, scenario=given))
    assert "S7 lost" in done.script
    assert done.script_actions == 1


def test_the_saved_file_is_valid_python_for_any_message() -> None:
    text = pytest_file("engine", plan(1, seconds=1.0), Violation("S1", 'S1 """ \\ x'), "make sim", None)
    compile(text, "test_saved.py", "exec")
