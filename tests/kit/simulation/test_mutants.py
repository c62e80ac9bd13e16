"""Planted bugs are found by their recorded seeds."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftkit_core.engine.leader import Leader
from selftest.engines.run import run_seed
from selftest.harnesses import HARNESSES
from selftest.mutants import MUTANTS, applied
from selftest.mutants.score import countable, load, seeds_to_try, soon_killed
from selftest.report import MISFIT

RECORDS = load()


TESTED = {mutant: record.test for mutant, record in RECORDS.items() if record.test}


def test_every_mutant_has_a_recorded_seed_or_test() -> None:
    assert len(countable()) >= 60
    assert not {each.id for each in countable() if not RECORDS[each.id].kills and not RECORDS[each.id].test}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", sorted(TESTED))
@pytest.mark.thorough
def test_mutants_without_a_seed_are_found_by_their_test(mutant: str) -> None:
    here = Path(__file__).parent
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-n",
        "0",
        "--part",
        "all",
        "-p",
        "planted",
        "-p",
        "no:cacheprovider",
        TESTED[mutant],
    ]
    environment = {**os.environ, "PYTHONPATH": str(here), "RAFTKIT_MUTANT": mutant}
    ran = subprocess.run(command, cwd=here.parents[2], env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert not [line for line in ran.stdout.splitlines() if line.startswith("E ") and MISFIT.search(line)]


def test_nine_of_ten_mutants_are_found_within_fifty_seeds() -> None:
    soon = soon_killed(RECORDS)
    safety = {each.id for each in countable() if each.harm == "safety"}
    assert len(soon) >= 0.9 * len(countable())
    assert len(soon & safety) >= 0.9 * len(safety)


QUICK = [each.id for each in countable() if each.ring == "engine" and RECORDS[each.id].kills]


@pytest.mark.slow
@pytest.mark.parametrize("mutant", QUICK[::3])
@pytest.mark.thorough(keep_one_in=4)
def test_simulator_finds_mutant(mutant: str) -> None:
    """Tests every third mutant of the engine harness; ``python tests/selftest --ci`` tests all of both harnesses."""
    record = RECORDS[mutant]
    ring = HARNESSES[MUTANTS[mutant].ring]
    plans = (ring.plan(seed, record.profile, seconds=ring.seconds) for seed in seeds_to_try(mutant, record))
    with applied(mutant):
        assert any(ring.run(plan).finding is not None for plan in plans)


@pytest.mark.slow
def test_mutants_are_undone_completely() -> None:
    clean = run_seed(0, seconds=3.0)
    for each in MUTANTS:
        with applied(each):
            pass
    assert run_seed(0, seconds=3.0) == clean


def test_an_unknown_mutant_is_an_error() -> None:
    with pytest.raises(KeyError), applied("no-such-bug"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("ring", HARNESSES)
def test_a_bug_with_the_wrong_arguments_does_not_count_as_found(ring: str, monkeypatch) -> None:
    monkeypatch.setattr(Leader, "__init__", lambda self: None)
    report = HARNESSES[ring].run(HARNESSES[ring].plan(0, "mixed", seconds=3.0))
    assert report.violation is not None
    assert report.finding is None
