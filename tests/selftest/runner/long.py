"""``--long``: runs seeded simulations for hours, and checks that they detect the mutants (deliberate bugs).
It can be interrupted and resumed.

The state file has a JSON line for every finished seed. The next start continues from there.
"""

import datetime
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TextIO

import msgspec

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from raftkit_core.util.text_files import read_lines
from selftest.harnesses import HARNESSES
from selftest.mutants import MUTANTS, score
from selftest.mutants.score import SEEDS as SEEDS_OF_MUTANTS
from selftest.runner.pool import WorkerPool
from selftest.runner.runs import Progress
from selftest.runner.tally import Found, Tally, command_for
from selftest.worker import Done, Job

LONG_RUN_SEEDS = {"engine": 3000, "runtime": 300}
RUNTIME_SECONDS = 60.0
LONG_RUN_FILE = Path("raftkit-sim-long.jsonl")


class LongRun:
    """A resumable ``--long``. It reads finished simulations from the state file, and runs the rest."""

    def __init__(self, invocation: Invocation, *, jobs: int, seed_base: int, state: Path) -> None:
        self.invocation = invocation
        self.jobs = jobs
        self.seed_base = seed_base
        self.state = state
        self.tally = Tally()
        self.done: set[tuple[str, int, str]] = set()
        """The finished simulations, each as harness ("engine" or "runtime"), seed and mutant ("" for none)."""
        self.kills: dict[str, dict[int, str]] = {}
        """For each mutant, the seeds that detected it, each with the name of the check that failed."""
        self.tried: dict[str, int] = {}
        self.seconds = 0.0
        if state.exists():
            self._load()

    def _load(self) -> None:
        for line in _lines_of(self.state):
            try:
                entry = json.loads(line)
            except ValueError:
                continue  # the last line is incomplete if the previous run was killed
            if entry["seed_base"] != self.seed_base:
                raise CliError(
                    "CONFIG",
                    f"{self.state} holds a run from seed {entry['seed_base']}",
                    hint=f"--seed-base {entry['seed_base']}, or another --state",
                )
            self._count(msgspec.convert(entry["done"], type=Done), entry["mutant"])
            self.seconds += entry["seconds"]

    def _count(self, done: Done, mutant: str) -> None:
        report = done.report
        self.done.add((report.ring, report.seed, mutant))
        if mutant:
            self.tried[mutant] = self.tried.get(mutant, 0) + 1
            if report.finding is not None:
                self.kills.setdefault(mutant, {})[report.seed] = report.finding.check
            return
        self.tally.add(done)
        if report.violation is not None:
            seconds = RUNTIME_SECONDS if report.ring == "runtime" else 15.0
            self.tally.found.append(Found(done, command_for(report.ring, report.seed, "mixed", seconds, None)))

    # --- remaining seeds --------------------------------------------------------------------------------------------

    def left(self) -> Iterator[tuple[Job, str]]:
        """Yield each remaining simulation with the id of its mutant ("" for none). The kinds of simulation are
        interleaved, so that an interrupted run has covered some of each."""
        mutants = score.countable()
        tries = [(mutant, seed) for seed in range(score.SEEDS) for mutant in mutants]
        number = 0
        for share in range(100):
            for ring, total in LONG_RUN_SEEDS.items():
                seconds = RUNTIME_SECONDS if ring == "runtime" else HARNESSES[ring].seconds
                for index in _share(total, share):
                    seed = self.seed_base + index
                    if (ring, seed, "") not in self.done:
                        number += 1
                        yield Job(number, ring, seed, "mixed", seconds), ""
            for mutant, seed in (tries[index] for index in _share(len(tries), share)):
                if (mutant.ring, seed, mutant.id) not in self.done:
                    number += 1
                    seconds = HARNESSES[mutant.ring].seconds
                    yield Job(number, mutant.ring, seed, mutant.profile, seconds, mutant.id), mutant.id

    def run(self) -> None:
        names: dict[int, str] = {}

        def jobs() -> Iterator[Job]:
            for job, mutant in self.left():
                names[job.id] = mutant
                yield job

        progress = Progress(self.invocation, None)
        self.state.parent.mkdir(parents=True, exist_ok=True)
        with self.state.open("a", encoding="utf-8") as file, WorkerPool(self.jobs) as pool:
            if file.tell() and not _ends_with_newline(self.state):
                file.write("\n")  # end an incomplete line
            before = time.monotonic()
            for done in pool.run(jobs()):
                now = time.monotonic()
                mutant = names.pop(done.id)
                self._count(done, mutant)
                self._keep(file, done, mutant, now - before)
                self.seconds += now - before
                before = now
                if not mutant and done.report.violation is not None:
                    progress.clear()
                    self.invocation.out.note(f"{done.report.violation.message[:400]}")
                progress.tell(self.tally)
            progress.clear()

    def _keep(self, file: TextIO, done: Done, mutant: str, seconds: float) -> None:
        entry = {
            "seed_base": self.seed_base,
            "mutant": mutant,
            "seconds": round(seconds, 3),
            "done": msgspec.to_builtins(done),
        }
        file.write(json.dumps(entry) + "\n")
        file.flush()

    # --- results ----------------------------------------------------------------------------------------------------

    def as_data(self) -> dict[str, Any]:
        return {
            **self.tally.as_data(),
            "seed_base": self.seed_base,
            "seconds": round(self.seconds, 1),
            "mutants": {
                mutant: {"tried": tried, "killed": len(self.kills.get(mutant, {}))}
                for mutant, tried in sorted(self.tried.items())
            },
        }

    def survivors(self) -> list[str]:
        return [
            mutant for mutant, tried in self.tried.items() if tried >= SEEDS_OF_MUTANTS and not self.kills.get(mutant)
        ]

    def markdown(self) -> str:
        """The results as a Markdown page."""
        tally = self.tally
        lines = [
            f"Seeds from {self.seed_base} on, {self.seconds / 60:.0f} minutes of {self.jobs} processes,"
            f" {datetime.datetime.now(tz=datetime.UTC).date().isoformat()}.",
            "",
            "| ring | seeds | wanted | simulated | steps | client operations checked | undecided | violations |",
            "|---|---|---|---|---|---|---|---|",
        ]
        for name, ring in tally.rings.items():
            found = sum(each.ring == name for each in tally.found)
            lines.append(
                f"| {name} | {ring.seeds} | {LONG_RUN_SEEDS[name]} | {ring.simulated_s / 3600:.1f} h | {ring.steps} |"
                f" {ring.operations if name == 'runtime' else '-'} | {ring.undecided} | {found} |"
            )
        lines += [
            "",
            "| mutant | harm | ring | seeds tried | seeds that notice | first | checks |",
            "|---|---|---|---|---|---|---|",
        ]
        for mutant, tried in self.tried.items():
            kills = self.kills.get(mutant, {})
            first = str(min(kills) + 1) if kills else "-"
            checks = ", ".join(sorted(set(kills.values()))) or "-"
            each = MUTANTS[mutant]
            lines.append(f"| `{mutant}` | {each.harm} | {each.ring} | {tried} | {len(kills)} | {first} | {checks} |")
        lines += ["", "| ring | what happened | how often |", "|---|---|---|"]
        for name, ring in tally.rings.items():
            lines += [f"| {name} | {what} | {count} |" for what, count in sorted(ring.coverage.items())]
        return "\n".join(lines) + "\n"


def run_long(
    invocation: Invocation,
    *,
    jobs: int,
    seed_base: int | None,
    state: Path | None,
    report: Path | None,
) -> None:
    """Run ``python tests/selftest --long``.

    Raises: CliError if the run does not pass or is interrupted. Repeating the command resumes an interrupted run.
    """
    run = LongRun(invocation, jobs=jobs, seed_base=seed_base or 0, state=state or LONG_RUN_FILE)
    try:
        run.run()
    except KeyboardInterrupt:
        raise CliError(
            "INTERRUPTED",
            f"interrupted after {run.tally.seeds} seeds and {sum(run.tried.values())} seeds of mutants;"
            f" {len(run.tally.found)} violations so far",
            hint="the same command goes on where this ended",
            data=run.as_data(),
        ) from None
    finally:
        if report is not None:
            report.parent.mkdir(parents=True, exist_ok=True)
            report.write_text(run.markdown(), encoding="utf-8")
    survivors = run.survivors()
    data = {**run.as_data(), "survivors": survivors}
    if run.tally.found:
        first = run.tally.found[0]
        raise CliError("CHECK_FAILED", f"{len(run.tally.found)} violations", hint=first.command, data=data)

    def human() -> None:
        invocation.out.line(
            f"{run.tally.seeds} seeds, {run.tally.operations} operations, no violation;"
            f" {len(run.tried) - len(survivors)} of {len(run.tried)} mutants noticed"
        )

    invocation.out.result("sim", data, human)


def _share(total: int, share: int) -> range:
    """The indexes in part number ``share`` when ``total`` items are split into 100 parts."""
    return range(total * share // 100, total * (share + 1) // 100)


def _lines_of(state: Path) -> Iterator[str]:
    """Yield the lines of the state file. Raises: CliError if it cannot be read."""
    try:
        for _, line in read_lines(state):
            yield line
    except ValueError as error:
        raise CliError("CONFIG", f"{state} cannot be read: {error}", hint="name another --state") from error


def _ends_with_newline(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"
