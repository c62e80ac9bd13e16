"""Runs seeded simulations, shows progress, and shrinks failing simulations to short test scripts."""

import itertools
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_cli.invocation.output import is_terminal
from raftkit_core.testing.simulation.rules import explained
from selftest.harnesses import HARNESSES
from selftest.runner.hints import make
from selftest.runner.pool import WorkerPool
from selftest.runner.tally import UNCOVERED, UNDECIDED, VIOLATED, Found, Tally, command_for
from selftest.worker import Done, Job

SHRINK_SECONDS = 45.0
SCRIPTS_AT_MOST = 3
"""Maximum number of violations that are shrunk to test scripts at the end of a run."""


class Progress:
    """Shows progress: on a terminal in one line that is updated, else with a new line now and then."""

    def __init__(self, invocation: Invocation, total: int | None) -> None:
        self._out = invocation.out
        self._total = total
        self._live = is_terminal(sys.stderr) and not invocation.out.quiet
        self._printed_at = self._began = time.monotonic()
        self._shown = False

    def tell(self, tally: Tally) -> None:
        now = time.monotonic()
        if now - self._printed_at < (0.2 if self._live else 20.0):
            return
        self._printed_at = now
        of = f" of {self._total}" if self._total else ""
        text = f"{tally.seeds}{of} seeds, {tally.operations} operations, {len(tally.found)} violations"
        text += f", {now - self._began:.0f} s"
        if self._live:
            sys.stderr.write(f"\r\x1b[2K{text}")
            sys.stderr.flush()
            self._shown = True
        else:
            self._out.note(text)

    def clear(self) -> None:
        if self._shown:
            sys.stderr.write("\r\x1b[2K")
            sys.stderr.flush()
            self._shown = False


class SeedRun:
    """Runs a batch of simulations, and sums up their results in ``tally``.

    ``rings`` says what is simulated: Raft engines alone ("engine"), whole nodes ("runtime"), or both. ``profile``
    selects the faults, ``seconds`` is the simulated time (one value, or one for each ring), and ``mutant`` is a bug to
    inject.
    """

    def __init__(
        self,
        invocation: Invocation,
        *,
        rings: tuple[str, ...],
        profile: str = "mixed",
        seconds: float | dict[str, float] | None = None,
        mutant: str | None = None,
        jobs: int = 2,
        scripts: Path | None = None,
    ) -> None:
        self._invocation = invocation
        self.rings = rings
        self.profile = profile
        self.seconds = seconds
        self.mutant = mutant
        self._jobs = jobs
        self._scripts = scripts
        self.tally = Tally()

    def job(self, number: int, ring: str, seed: int, profile: str | None = None) -> Job:
        """Create the worker job that simulates one seed. ``profile``, if given, overrides this batch's fault
        profile."""
        wanted = self.seconds.get(ring) if isinstance(self.seconds, dict) else self.seconds
        seconds = wanted or HARNESSES[ring].seconds
        profile = profile or self.profile
        command = command_for(ring, seed, profile, seconds, self.mutant)
        return Job(number, ring, seed, profile, seconds, self.mutant, command=command)

    def jobs_of(self, seeds: Iterable[int]) -> Iterator[Job]:
        numbers = itertools.count(1)
        for seed in seeds:
            for ring in self.rings:
                yield self.job(next(numbers), ring, seed)

    def run(self, jobs: Iterable[Job], total: int | None = None) -> Tally:
        """Run the simulations in ``jobs``. Prints each violation at once. At the end, shrinks the first ones to test
        scripts if a folder for those was given."""
        progress = Progress(self._invocation, total)
        with WorkerPool(self._jobs) as pool:
            try:
                for done in pool.run(jobs):
                    self.tally.add(done)
                    if done.report.violation is not None:
                        progress.clear()
                        self._report_violation(done)
                    progress.tell(self.tally)
            finally:
                progress.clear()
            if self.tally.found and self._scripts is not None:
                self._shorten(pool)
        return self.tally

    def _report_violation(self, done: Done) -> None:
        report = done.report
        command = self.job(0, report.ring, report.seed, report.profile).command
        found = Found(done, command)
        self.tally.found.append(found)
        out = self._invocation.out
        check = explained(found.check)
        out.note(f"{check} violated by seed {found.seed} of the {found.ring} ring: {found.message[:400]}")
        out.note(f"  see it again: {command}")

    def _shorten(self, pool: WorkerPool) -> None:
        """Shrink the first failed simulations to fewer actions that still fail, and save each as a pytest file."""
        assert self._scripts is not None
        first = self.tally.found[:SCRIPTS_AT_MOST]
        self._invocation.out.note(f"shrinking {len(first)} of them: {SHRINK_SECONDS:g} s each at most")
        jobs = [
            msgspec.structs.replace(
                self.job(number, found.ring, found.seed, found.profile),
                shrink_s=SHRINK_SECONDS,
                shrink_width=max(1, self._jobs // len(first)),
            )
            for number, found in enumerate(first)
        ]
        for done in pool.run(jobs):
            found = first[done.id]
            if not done.script:
                continue
            self._scripts.mkdir(parents=True, exist_ok=True)
            name = f"test_sim_{found.ring}_{found.seed}" + (f"_{self.mutant.replace('-', '_')}" if self.mutant else "")
            found.script = self._scripts / f"{name}.py"
            found.script.write_text(done.script, encoding="utf-8")
            found.script_actions = done.script_actions
            self._invocation.out.note(
                f"seed {found.seed}: shrunk from {found.actions} actions to {done.script_actions}"
                f" in {done.shrink_runs} runs: {make('test', found.script)}"
            )


def conclude(invocation: Invocation, tally: Tally) -> None:
    """Print the result of the simulations. Raises: CliError if they have not passed."""
    data = tally.as_data()
    verdict = tally.verdict()
    if verdict == VIOLATED:
        first = tally.found[0]
        more = f", and {len(tally.found) - 1} more" if len(tally.found) > 1 else ""
        raise CliError(
            "CHECK_FAILED",
            f"{first.check} violated by seed {first.seed} of the {first.ring} ring{more}: {first.message[:300]}",
            hint=first.command
            if first.script is None
            else f"{make('test', first.script)} (or the whole seed: {first.command})",
            data=data,
        )
    if verdict == UNDECIDED:
        raise CliError(
            "CHECK_FAILED",
            f"{tally.undecided} of {tally.operations} operations are undecided: the run does not pass",
            hint="run shorter seeds: --seconds",
            data=data,
        )
    if verdict == UNCOVERED:
        text = "; ".join(f"{ring} ring: {', '.join(names)}" for ring, names in tally.missing().items())
        raise CliError(
            "UNDECIDED",
            f"no violation in {tally.seeds} seeds, but the run covered too little to pass; never seen: {text}",
            hint="run more seeds (--seeds), or --profile mixed",
            data=data,
        )

    def human() -> None:
        tell_tally(invocation, tally)

    invocation.out.result("sim", data, human)


def tell_tally(invocation: Invocation, tally: Tally) -> None:
    """Print the totals for each kind of simulation, and with ``-v`` how often each kind of event occurred."""
    out = invocation.out
    rows = [
        (name, str(ring.seeds), f"{ring.simulated_s:.0f} s", str(ring.steps), str(ring.operations), str(ring.undecided))
        for name, ring in tally.rings.items()
    ]
    out.table(("RING", "SEEDS", "SIMULATED", "STEPS", "OPERATIONS", "UNDECIDED"), rows, spare=("STEPS", "SIMULATED"))
    if out.verbose:
        for name, ring in tally.rings.items():
            out.line(f"{name} ring, how often what happened:")
            for what, count in sorted(ring.coverage.items()):
                out.line(f"  {count:>8}  {what}")
    trace = tally.trace_hash()
    if trace is not None:
        out.line(f"trace {trace}")
    judged = "" if tally.is_coverage_judged() else " (too few seeds to measure the coverage)"
    out.line(f"{tally.seeds} seeds, no violation{judged}")
