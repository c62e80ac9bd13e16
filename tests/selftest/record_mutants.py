"""Measures which seeds find each mutant, and records them beside the catalogue of the simulator."""

import argparse
import sys

from selftest.harnesses import HARNESSES
from selftest.mutants import MUTANTS
from selftest.mutants.score import SEARCHED, SEEDS, Kill, Record, countable, load, save
from selftest.runner.pool import WorkerPool
from selftest.worker import Job

KILLS_KEPT = 2


def measure(pool: WorkerPool, mutant: str) -> Record:
    """Try seeds from 0 until two have found the mutant."""
    each = MUTANTS[mutant]
    seconds = HARNESSES[each.ring].seconds
    kills: dict[int, str] = {}
    tried = 0
    for first in range(0, SEARCHED[each.ring], 10):
        if len(kills) >= KILLS_KEPT or (kills and first >= SEEDS):
            break
        jobs = [Job(seed, each.ring, seed, each.profile, seconds, mutant) for seed in range(first, first + 10)]
        for done in pool.run(jobs):
            if done.report.finding is not None:
                kills[done.report.seed] = done.report.finding.check
        tried = first + 10
    return Record(tried, [Kill(seed, kills[seed]) for seed in sorted(kills)[:KILLS_KEPT]], each.profile)


def stale(pool: WorkerPool, records: dict[str, Record]) -> list[str]:
    """Mutants that their recorded seeds no longer find."""
    jobs = [
        Job(0, MUTANTS[mutant].ring, kill.seed, record.profile, HARNESSES[MUTANTS[mutant].ring].seconds, mutant)
        for mutant, record in records.items()
        if mutant in MUTANTS
        for kill in record.kills
    ]
    names = {}
    for number, job in enumerate(jobs):
        job.id = number
        names[number] = job.mutant
    return sorted({str(names[done.id]) for done in pool.run(jobs) if done.report.finding is None})


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="uv run --directory tests python -m selftest.record_mutants", description=__doc__
    )
    parser.add_argument("--write", action="store_true", help="record the seeds, and not only print them")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes (default: 2)")
    parser.add_argument("--only", nargs="*", default=[], metavar="ID", help="these mutants (default: all)")
    parser.add_argument("--stale", action="store_true", help="only those that a recorded seed no longer finds")
    options = parser.parse_args()
    try:
        records = load()
    except FileNotFoundError:
        records = {}
    wanted = options.only or [each.id for each in countable()]
    with WorkerPool(options.jobs) as pool:
        if options.stale:
            wanted = stale(pool, records)
        for mutant in wanted:
            test = records[mutant].test if mutant in records else ""
            records[mutant] = measure(pool, mutant)
            records[mutant].test = "" if records[mutant].kills else test
            kills = [(kill.seed, kill.check) for kill in records[mutant].kills]
            print(f"{mutant:40} {records[mutant].tried:4} {kills or 'SURVIVES'}", flush=True)
    if options.write:
        save(records)
    sys.exit(any(not records[each].kills and not records[each].test for each in wanted))


if __name__ == "__main__":
    main()
