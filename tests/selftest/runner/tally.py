"""The combined result of many simulations: totals, counts of the events that occurred, and violated invariants."""

from collections import Counter
from hashlib import blake2b
from pathlib import Path
from typing import Any

from selftest.harnesses import HARNESSES
from selftest.runner.hints import make
from selftest.worker import Done

PASSED, VIOLATED, UNDECIDED, UNCOVERED = "passed", "violated", "undecided", "not covered"


def command_for(ring: str, seed: int, profile: str, seconds: float, mutant: str | None) -> str:
    """Return the command line that repeats one simulation."""
    options = ["--ring", ring, "--seed", seed, "--profile", profile, "--seconds", f"{seconds:g}"]
    if mutant:
        options += ["--mutant", mutant]
    return make("sim", *options)


class Found:
    """A violation that a simulation found, the command that repeats it, and the path of the test script that it was
    shrunk to."""

    def __init__(self, done: Done, command: str) -> None:
        report = done.report
        assert report.violation is not None
        self.ring = report.ring
        self.seed = report.seed
        self.profile = report.profile
        self.check = report.violation.check
        self.message = report.violation.message
        self.at_s = report.violation.at_s
        self.command = command
        self.script: Path | None = None
        self.actions = report.actions
        self.script_actions = done.script_actions

    def as_data(self) -> dict[str, Any]:
        return {
            "ring": self.ring,
            "seed": self.seed,
            "check": self.check,
            "message": self.message,
            "at_s": self.at_s,
            "replay": self.command,
            "script": None if self.script is None else str(self.script),
            "actions": self.actions,
            "script_actions": None if self.script is None else self.script_actions,
        }


class HarnessTally:
    """The totals of all simulations of one harness (Raft engines alone, or whole nodes)."""

    def __init__(self) -> None:
        self.seeds = 0
        self.simulated_s = 0.0
        self.steps = 0
        self.operations = 0
        self.undecided = 0
        self.coverage: Counter[str] = Counter()
        self.profiles: set[str] = set()
        self.traces: dict[int, str] = {}

    def add(self, done: Done) -> None:
        report = done.report
        self.seeds += 1
        self.simulated_s += report.simulated_s
        self.steps += report.steps
        self.operations += report.operations
        self.undecided += report.undecided
        self.coverage.update(report.coverage)
        self.profiles.add(report.profile)
        self.traces[report.seed] = report.trace_hash


class Tally:
    """The totals of all simulations: ``rings`` has them for each kind of simulation, and ``found`` lists the
    violations."""

    def __init__(self) -> None:
        self.rings: dict[str, HarnessTally] = {}
        self.found: list[Found] = []

    @property
    def seeds(self) -> int:
        return sum(ring.seeds for ring in self.rings.values())

    @property
    def operations(self) -> int:
        return sum(ring.operations for ring in self.rings.values())

    @property
    def undecided(self) -> int:
        return sum(ring.undecided for ring in self.rings.values())

    def add(self, done: Done) -> None:
        self.rings.setdefault(done.report.ring, HarnessTally()).add(done)

    def missing(self) -> dict[str, list[str]]:
        """Return the events that the simulations were required to cover but never produced, for each kind of
        simulation. A kind is left out if too few seeds were run to expect full coverage."""
        found = {}
        for name, tally in self.rings.items():
            missing = HARNESSES[name].missing(tally.coverage, tally.profiles)
            if missing and tally.seeds >= HARNESSES[name].judged_from:
                found[name] = missing
        return found

    def is_coverage_judged(self) -> bool:
        return all(tally.seeds >= HARNESSES[name].judged_from for name, tally in self.rings.items())

    def verdict(self) -> str:
        if self.found:
            return VIOLATED
        if self.undecided:
            return UNDECIDED
        return UNCOVERED if self.missing() else PASSED

    def trace_hash(self) -> str | None:
        """Return a hash of the simulated events, by which two runs of a seed can be compared. Returns None unless
        exactly one seed was run."""
        traces = [tally.traces for tally in self.rings.values()]
        if any(len(trace) != 1 for trace in traces):
            return None
        hashes = [text for trace in traces for text in trace.values()]
        return hashes[0] if len(hashes) == 1 else blake2b(" ".join(hashes).encode(), digest_size=16).hexdigest()

    def as_data(self) -> dict[str, Any]:
        missing = self.missing()
        return {
            "seeds": self.seeds,
            "violations": [found.as_data() for found in self.found],
            "trace_hash": self.trace_hash(),
            "coverage": {name: dict(sorted(tally.coverage.items())) for name, tally in self.rings.items()},
            "verdict": self.verdict(),
            "missing": missing,
            "coverage_judged": self.is_coverage_judged(),
            "operations": self.operations,
            "undecided": self.undecided,
            "rings": {
                name: {
                    "seeds": tally.seeds,
                    "simulated_s": round(tally.simulated_s, 1),
                    "steps": tally.steps,
                    "operations": tally.operations,
                    "undecided": tally.undecided,
                }
                for name, tally in self.rings.items()
            },
        }
