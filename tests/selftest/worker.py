"""A worker process for simulations: it reads one JSON job per line and writes one JSON response per line.

Start it in ``tests/`` with ``python -m selftest.worker``. It ends at the end of its input. :mod:`.runner` runs its jobs
in such processes, each with its own seed for Python's ``hash``.
"""

import signal
import sys
from typing import Any

import msgspec

from selftest.harnesses import HARNESSES
from selftest.replaying import pytest_file, run_one
from selftest.report import SeedReport
from selftest.shrink import shrink


class Job(msgspec.Struct):
    """A request to simulate one seed.

    If ``shrink_s`` is set and the simulation fails, up to that many seconds are spent on removing faults and operations
    that the failure does not need. What remains is returned as a test file.
    """

    id: int
    ring: str
    seed: int
    profile: str = "mixed"
    seconds: float = 0.0
    """Virtual seconds of faults and client operations; 0 means the default of the simulator that ``ring`` selects."""
    mutant: str | None = None
    shrink_s: float = 0.0
    shrink_width: int = 1
    """Number of simulations that run in parallel while a failing one is being shortened."""
    command: str = ""
    """The shell command that runs this seed again. It is written into the generated test file."""
    scenario: Any = None
    """A saved plan of faults and client operations, to play instead of generating one from the seed."""


class Done(msgspec.Struct):
    id: int
    report: SeedReport
    script: str = ""
    """The test file, if one was requested and the seed failed."""
    script_actions: int = 0
    shrink_runs: int = 0


def carry_out(job: Job) -> Done:
    harness = HARNESSES[job.ring]
    if job.scenario is None:
        scenario = harness.plan(job.seed, job.profile, seconds=job.seconds or harness.seconds)
    else:
        scenario = msgspec.convert(job.scenario, harness.scenario)
    report = run_one(job.ring, scenario, job.mutant)
    if not job.shrink_s or report.violation is None:
        return Done(job.id, report)

    is_of_safety = report.violation.is_of_safety

    def fails(shorter: Any) -> bool:
        found = run_one(job.ring, shorter, job.mutant).violation
        # A shorter scenario counts only if it violates the same kind of rule (safety or liveness) as the original.
        return found is not None and found.is_of_safety is is_of_safety

    shrunk = shrink(scenario, fails, seconds=job.shrink_s, width=job.shrink_width)
    last = run_one(job.ring, shrunk.scenario, job.mutant)
    assert last.violation is not None, "a scenario fails once and not again"
    script = pytest_file(job.ring, shrunk.scenario, last.violation, job.command, job.mutant)
    return Done(job.id, report, script, len(shrunk.scenario.actions), shrunk.runs)


def main() -> None:
    # Ctrl-C is handled by the parent process, which ends this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for line in sys.stdin.buffer:
        done = carry_out(msgspec.json.decode(line, type=Job))
        sys.stdout.buffer.write(msgspec.json.encode(done) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
