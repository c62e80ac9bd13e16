"""Runs seeds of the simulation of clients. The exit status is 1 if one violates a rule."""

import argparse
import json
import multiprocessing
import secrets
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))
sys.path.insert(0, str(Path(__file__).parents[2] / "support"))

from suites.client_simulation.plan import LeaderPlan, LeasePlan, plan_of
from suites.client_simulation.planted import (
    PLANTED,
    SEEDS_FILE,
    check_planted,
    finds,
    recorded_seeds,
    run_planted,
    suited_seeds,
)
from suites.client_simulation.run import run
from suites.client_simulation.workloads.bursts import bursts

RECORDED_SEEDS = 3


def main():
    parser = argparse.ArgumentParser(
        prog="uv run python tests/suites/client_simulation",
        description=__doc__,
        epilog=f"The mutants: {', '.join(PLANTED)}.",
    )
    parser.add_argument("--first", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)")
    parser.add_argument("--count", type=int, default=8, help="the number of seeds (default: 8)")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes (default: 2)")
    parser.add_argument("--verbose", action="store_true", help="print the nodes' logs, the faults and every call")
    parser.add_argument("--leader", action="store_true", help="use the recommended set-up for all seeds, not half")
    parser.add_argument("--long-leases", action="store_true", help="run only leases of minutes, with few calls")
    parser.add_argument("--retry-writes", action="store_true", help="give all clients retry_writes, not half")
    parser.add_argument("--channels", action="store_true", help="put all watches on channels in all seeds, not half")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--ci", action="store_true", help="also find each mutant")
    mode.add_argument("--mutant", choices=PLANTED, metavar="NAME", help="run the seeds with this mutant")
    mode.add_argument(
        "--record", choices=PLANTED, nargs="+", metavar="NAME", help="only choose new seeds that find these mutants"
    )
    options = parser.parse_args()
    # A class's readers keep the methods that they were made with. In a used process, a planted fault could therefore
    # have no effect, or outlast its run.
    with multiprocessing.get_context("fork").Pool(options.jobs, maxtasksperchild=1) as pool:
        if options.record:
            return int(not all([record(pool, name, options.first) for name in options.record]))  # noqa: C419
        planted = pool.imap(check_planted, PLANTED if options.ci else ())
        is_clean = run_seeds(pool, options)
        return int(not (all(list(planted)) and is_clean))


def run_seeds(pool, options):
    seeds = range(options.first, options.first + options.count)
    began, totals, failed = time.monotonic(), Counter(), 0
    for report in pool.imap_unordered(partial(run_seed, options), seeds):
        totals += report.covered
        if report.violations:
            failed += 1
            command = f"uv run python tests/suites/client_simulation --first {report.seed} --count 1"
            command += f" --mutant {options.mutant}" if options.mutant else " --leader" * options.leader
            command += " --retry-writes" * options.retry_writes + " --long-leases" * options.long_leases
            command += " --channels" * options.channels
            print(f"{report}\n  repeat it: {command}", flush=True)
    for label, count in sorted(totals.items()):
        print(f"{count:>10,} {label}")
    print(f"{failed} of {len(seeds)} seeds from {seeds.start} have failed, in {time.monotonic() - began:.0f} s")
    return not failed


def run_seed(options, seed):
    if options.mutant:
        return run_planted(options.mutant, seed, is_verbose=options.verbose)
    plan = (LeasePlan if options.long_leases else LeaderPlan if options.leader else plan_of)(seed)
    plan.retrying_share = 1.0 if options.retry_writes else 0.5
    if not options.long_leases:
        plan.workloads = [*plan.workloads, bursts, bursts]
    return run(plan, is_verbose=options.verbose, on_channels=options.channels or seed // 4 % 2 == 1)


def record(pool, name, first):
    """Record the fastest seeds that find the fault ``name``."""
    timed = pool.map(partial(time_to_find, name), suited_seeds(name, first), chunksize=1)
    found = [seed for _, seed in sorted(filter(None, timed))]
    print(f"{len(found)} of {len(timed)} seeds find {name}", flush=True)
    if found:
        SEEDS_FILE.write_text(json.dumps(recorded_seeds() | {name: found[:RECORDED_SEEDS]}, indent=2) + "\n")
    return bool(found)


def time_to_find(name, seed):
    began = time.process_time()
    return finds(name, seed) and (time.process_time() - began, seed)


if __name__ == "__main__":
    sys.exit(main())
