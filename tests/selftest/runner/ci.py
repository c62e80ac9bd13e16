"""``--ci``: the simulations to run after a change of consensus, in about eight minutes on two cores.

A seed determines one simulation. The command has four steps:

1. Check that a seed gives the same events in two processes with different ``PYTHONHASHSEED``.
2. Run the seeds that once failed.
3. Run every mutant (a deliberate bug) with the seeds that are known to detect it. If they miss it, search for another.
4. Run new seeds, which depend on the date. A slow machine runs fewer, but must reach a minimum.
"""

import datetime
import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raftkit_cli.invocation.failures import CliError
from raftkit_cli.invocation.options import Invocation
from selftest.harnesses import HARNESSES
from selftest.mutants import MUTANTS
from selftest.mutants.score import Record, countable, load, seeds_to_try
from selftest.regressions import REGRESSIONS
from selftest.runner.hints import make
from selftest.runner.pool import WorkerPool
from selftest.runner.runs import SeedRun, tell_tally
from selftest.runner.tally import Tally
from selftest.worker import Job

CI_BUDGET_SECONDS = 480.0
RESERVE_SECONDS = 25.0
LAST_START_SECONDS = 1200.0
"""Seconds after which no further simulation is started, even if the minimum (``LEAST``) has not been reached."""
TRACE_SEEDS = range(20)
TRACE_SECONDS = 10.0
RUNTIME_SECONDS = 60.0
WANTED_SEEDS = {"engine": 300, "runtime": 60}
LEAST = {"engine": 150, "runtime": 20}
OPERATIONS_WANTED = 50_000
OTHERS = {
    1: "timers",
    2: "power",
    3: "stores",
    4: "autopilot",
    5: "rejoins",
    6: "leases",
    7: "upgrades",
    8: "soundness",
}
"""The fault profile for a whole-node simulation, by its sequence number modulo 10. The remaining two of every ten
use the profile ``mixed``."""
FIRST_DAY = datetime.date(2026, 1, 1)


def base_of(day: datetime.date) -> int:
    """Return the first simulation seed for ``day``. Each day has its own range, so that CI keeps trying new seeds."""
    return max(0, (day - FIRST_DAY).days) * 1000


class CiRun:
    """One execution of ``--ci``. The failures that it finds are collected in ``problems``."""

    def __init__(self, invocation: Invocation, *, jobs: int, seed_base: int, scripts: Path) -> None:
        self.invocation = invocation
        self.jobs = jobs
        self.seed_base = seed_base
        self.scripts = scripts
        self.began = time.monotonic()
        self.problems: list[str] = []
        self.data: dict[str, Any] = {"seed_base": seed_base}
        self.tally = Tally()

    @property
    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def step(self, text: str) -> None:
        self.invocation.out.note(f"[{self.elapsed:5.1f} s] {text}")

    # --- traces -----------------------------------------------------------------------------------------------------

    def compare_traces(self) -> None:
        """Check that simulations are deterministic: a seed must give the same trace of events in two processes."""
        self.step(f"{len(TRACE_SEEDS)} seeds of {TRACE_SECONDS:g} simulated seconds in two processes")
        run = SeedRun(self.invocation, rings=tuple(HARNESSES), seconds=TRACE_SECONDS)
        traces: list[dict[tuple[str, int], str]] = []
        for hash_seed in (1, 4242):
            with WorkerPool(self.jobs, hash_seed=hash_seed) as pool:
                done = list(pool.run(run.jobs_of(TRACE_SEEDS)))
            traces.append({(each.report.ring, each.report.seed): each.report.trace_hash for each in done})
            self._check_fixed(done, "trace seed")
        differing = sorted(key for key in traces[0] if traces[0][key] != traces[1].get(key))
        self.data["traces"] = {"seeds": len(TRACE_SEEDS), "differing": [list(key) for key in differing]}
        self.problems += [
            f"S30 (determinism): seed {seed} of the {ring} ring has two traces" for ring, seed in differing
        ]

    def _check_fixed(self, done: list[Any], what: str) -> None:
        for each in done:
            violation = each.report.violation
            if violation is not None:
                self.problems.append(
                    f"{what} {each.report.seed} of the {each.report.ring} ring: {violation.message[:300]}"
                )
            elif not each.report.is_passed:
                self.problems.append(
                    f"{what} {each.report.seed} of the {each.report.ring} ring: {each.report.undecided} undecided"
                )

    # --- seeds that failed once -------------------------------------------------------------------------------------

    def replay_regressions(self) -> None:
        self.step(f"{len(REGRESSIONS)} seeds that once failed")
        jobs = [
            Job(number, each.ring, each.seed, each.profile, each.seconds) for number, each in enumerate(REGRESSIONS)
        ]
        with WorkerPool(self.jobs) as pool:
            done = list(pool.run(jobs))
        self._check_fixed(done, "regression seed")
        self.data["regressions"] = len(done)

    # --- mutants ----------------------------------------------------------------------------------------------------

    def kill_mutants(self) -> None:
        """Check that every mutant (a deliberate bug) is detected by a recorded seed, or else by one of a
        bounded search."""
        observable = {mutant.id for mutant in countable()}
        records = {mutant: record for mutant, record in load().items() if mutant in observable and record.kills}
        self.step(f"{len(records)} mutants")
        needed = self._search(records)
        self.problems += [f"the mutant {mutant} survives" for mutant in sorted(records.keys() - needed.keys())]
        moved = sorted(mutant for mutant, seeds in needed.items() if seeds > len(records[mutant].kills))
        if moved:
            self.invocation.out.note(
                f"recorded seeds have moved: {', '.join(moved)} (selftest.record_mutants --write --stale)"
            )
        self.data["mutants"] = {"mutants": len(records), "seeds": sum(needed.values()), "moved": moved}

    def _search(self, records: dict[str, Record]) -> dict[str, int]:
        """Try one seed after another on each mutant. Return the number of seeds that each detected mutant needed."""

        def job(number: int, mutant: str, seed: int) -> Job:
            ring = MUTANTS[mutant].ring
            return Job(number, ring, seed, records[mutant].profile, HARNESSES[ring].seconds, mutant)

        seeds = {mutant: seeds_to_try(mutant, record) for mutant, record in records.items()}
        needed: dict[str, int] = {}
        with WorkerPool(self.jobs) as pool:
            for turn in itertools.count():
                alive = [mutant for mutant in seeds if mutant not in needed and turn < len(seeds[mutant])]
                if not alive or self.elapsed > LAST_START_SECONDS:
                    break
                jobs = [job(number, mutant, seeds[mutant][turn]) for number, mutant in enumerate(alive)]
                needed |= {alive[done.id]: turn + 1 for done in pool.run(jobs) if done.report.finding is not None}
        return needed

    # --- fresh seeds ------------------------------------------------------------------------------------------------

    def run_fresh(self) -> None:
        """Simulate new seeds, alternating between the two harnesses (Raft engines alone, and whole nodes), so that both
        get a share of the time."""
        self.step(
            f"fresh seeds from {self.seed_base}: {WANTED_SEEDS['engine']} engine, {WANTED_SEEDS['runtime']} runtime"
        )
        seconds = {"runtime": RUNTIME_SECONDS}
        run = SeedRun(self.invocation, rings=tuple(WANTED_SEEDS), seconds=seconds, jobs=self.jobs, scripts=self.scripts)
        try:
            run.run(self._fresh_jobs(run), sum(WANTED_SEEDS.values()))
        finally:
            self.tally = run.tally
        for ring, least in LEAST.items():
            seeds = run.tally.rings[ring].seeds if ring in run.tally.rings else 0
            if seeds < least:
                self.problems.append(f"only {seeds} seeds of the {ring} ring fitted in, {least} are the least")

    def _fresh_jobs(self, run: SeedRun) -> Iterator[Job]:
        given = dict.fromkeys(WANTED_SEEDS, 0)
        while any(given[ring] < WANTED_SEEDS[ring] for ring in WANTED_SEEDS):
            late = self.elapsed > CI_BUDGET_SECONDS - RESERVE_SECONDS
            enough = all(given[ring] >= LEAST[ring] for ring in WANTED_SEEDS)
            if (late and enough) or self.elapsed > LAST_START_SECONDS:
                return
            # Choose the kind of simulation that is furthest behind its wanted number of seeds, or, if time is short,
            # behind its minimum.
            goal = LEAST if late else WANTED_SEEDS
            ring = min(WANTED_SEEDS, key=lambda name: given[name] / goal[name])
            seed = self.seed_base + given[ring]
            profile = OTHERS.get(given[ring] % 10) if ring == "runtime" else None
            given[ring] += 1
            yield run.job(sum(given.values()), ring, seed, profile)

    # --- the end ----------------------------------------------------------------------------------------------------

    def judge(self) -> None:
        tally = self.tally
        self.problems += [
            f"{found.check} violated by seed {found.seed} of the {found.ring} ring ({found.command}):"
            f" {found.message[:300]}"
            for found in tally.found
        ]
        if tally.undecided:
            self.problems.append(f"{tally.undecided} operations are undecided")
        runtime = tally.rings.get("runtime")
        if runtime is not None and runtime.seeds >= WANTED_SEEDS["runtime"] and runtime.operations < OPERATIONS_WANTED:
            self.problems.append(f"only {runtime.operations} client operations were checked, of {OPERATIONS_WANTED}")

    def as_data(self) -> dict[str, Any]:
        return {**self.tally.as_data(), **self.data, "seconds": round(self.elapsed, 1), "problems": self.problems}


def run_ci(invocation: Invocation, *, jobs: int, seed_base: int | None, scripts: Path) -> None:
    """Run all checks of ``--ci``. Raises: CliError if the run does not pass."""
    base = base_of(datetime.datetime.now(tz=datetime.UTC).date()) if seed_base is None else seed_base
    command = make("sim", "--ci", "--seed-base", base)
    invocation.out.note(f"fresh seeds begin at {base}; the same again: {command}")
    run = CiRun(invocation, jobs=jobs, seed_base=base, scripts=scripts)
    try:
        run.compare_traces()
        run.replay_regressions()
        run.kill_mutants()
        run.run_fresh()
    except KeyboardInterrupt:
        raise CliError(
            "INTERRUPTED",
            f"interrupted after {run.elapsed:.0f} s and {run.tally.seeds} fresh seeds; so far: "
            + ("; ".join(run.problems) or "nothing wrong"),
            hint=command,
            data=run.as_data(),
        ) from None
    run.judge()
    data = run.as_data()
    if run.problems:
        raise CliError(
            "CHECK_FAILED",
            "\n".join([f"{len(run.problems)} problems:", *run.problems]),
            hint=command,
            data=data,
        )
    missing = run.tally.missing()
    if missing:
        text = "; ".join(f"{ring} ring: {', '.join(names)}" for ring, names in missing.items())
        raise CliError("UNDECIDED", f"the run covered too little to pass; never seen: {text}", data=data)

    def human() -> None:
        tell_tally(invocation, run.tally)
        mutants = run.data["mutants"]
        invocation.out.line(
            f"{mutants['mutants']} mutants died on {mutants['seeds']} seeds; {run.tally.operations} operations checked;"
            f" {run.elapsed:.0f} s"
        )

    invocation.out.result("sim", data, human)
