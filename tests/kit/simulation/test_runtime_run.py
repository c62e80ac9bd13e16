"""Runs of the runtime harness are deterministic and find no violation in the unchanged product."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from raftkit_core.testing.simulation.runtime_scenario import PROFILES, RuntimeScenario, plan
from selftest.nodes.run import run, run_seed

pytestmark = pytest.mark.slow

PRINT_HASHES = """
import sys
from selftest.nodes.run import run_seed
runs = [(int(seed), "mixed", 3.0) for seed in sys.argv[1:]] + [(1, "upgrades", 4.0)]
print([run_seed(*run[:2], seconds=run[2]).trace_hash for run in runs])
"""


@pytest.mark.thorough
def test_one_seed_gives_one_trace_in_every_process() -> None:
    """The two processes have different hash seeds and object addresses (rule S30)."""
    seeds = ["3", "5", "11"]
    printed = []
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(Path(__file__).parents[2])}
        done = subprocess.run(
            [sys.executable, "-c", PRINT_HASHES, *seeds], env=environment, capture_output=True, text=True, timeout=150
        )
        assert done.returncode == 0, done.stderr
        printed.append(done.stdout)
    assert printed[0] == printed[1]
    assert len(set(printed[0].split(","))) == len(seeds) + 1


@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.thorough
def test_a_run_of_every_profile_finds_nothing(profile: str) -> None:
    report = run_seed(1, profile, seconds=5.0)
    assert report.violation is None
    assert report.operations > 20
    assert report.undecided == 0


@pytest.mark.thorough
def test_a_saved_scenario_can_be_run_again() -> None:
    scenario = plan(2, "swarm", seconds=3.0)
    kept = msgspec.json.decode(msgspec.json.encode(scenario), type=RuntimeScenario)
    assert kept == scenario
    assert run(kept).trace_hash == run(scenario).trace_hash


def test_a_membership_that_its_leader_still_writes_is_committed_by_its_own_quorum() -> None:
    """In this seed the leader commits a membership entry and starts the next change before its own disk has
    the entry.
    """
    whole = plan(seed=104, profile="members", seconds=10.0)
    actions = [action for action in whole.actions if action.at_s < 2.7]
    assert run(msgspec.structs.replace(whole, seconds=2.7, ends_early=True, actions=actions)).violation is None
