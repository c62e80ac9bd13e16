"""Fails one allocation, open or start of a thread in one node, at each place in turn, as SQLite's tests do.

The call must fail with a true outcome, or the node must stop, name the cause, and be whole after a restart.
"""

import argparse
import importlib
import logging
import multiprocessing
import random
import re
import signal
import sys
import tempfile
from collections import Counter
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).parents[2] / "support"))

from blocking_redis import redis_in
from failures import Place, Shortage
from scenarios import REDIS, SCENARIOS
from simulated_machine import NetworkLoop
from world import World

RUN_SECONDS = 120
FAST_DISK = "/dev/shm" if Path("/dev/shm").is_dir() else None


class Run(NamedTuple):
    scenario: str
    target: Place | None = None
    callback: int = 0

    def __str__(self):
        return f"{self.scenario} {self.target}"


class Result(NamedTuple):
    verdict: str
    details: str
    places: dict
    modules: list


def perform(run):
    """Call this in a process of its own, which it leaves unusable."""
    scenario = SCENARIOS[run.scenario]
    shortage = Shortage(scenario.victim, run.target, run.callback)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(RUN_SECONDS)
    with tempfile.TemporaryDirectory(dir=FAST_DISK, ignore_cleanup_errors=True) as folder:
        world = World(scenario, shortage, Path(folder))
        try:
            with redis_in(world.folder) if scenario.storage == REDIS else nullcontext():
                NetworkLoop(seed=1).run_until_complete(world.run())
        except BaseException as error:
            logging.getLogger().info("the scenario has failed", exc_info=error)
            world.findings.append(repr(error))
    if world.findings:
        return Result("wrong", f"{world.findings[0].strip():.400}\n    after {shortage.struck_in}", {}, [])
    verdict = "stopped" if world.stops else "went on" if shortage.struck_in else "not reached"
    return Result(verdict, "", shortage.places, [] if run.target else list(sys.modules))


def perform_all(runs):
    with multiprocessing.get_context("fork").Pool(maxtasksperchild=1) as pool:
        results = pool.imap(perform, runs)
        for run in runs:
            yield run, results.next(2 * RUN_SECONDS)


def list_runs(scenarios):
    """Return a run for each place. One that several scenarios reach is tried in the first."""
    for _, result in list(perform_all([Run(name, callback=sys.maxsize) for name in scenarios])):
        for module in result.modules:  # otherwise most of each run would go into imports
            with suppress(ImportError):
                importlib.import_module(module)
    runs = {}
    for run, result in perform_all([Run(name) for name in scenarios]):
        assert result.verdict == "not reached", f"{run.scenario} fails without a shortage: {result.details}"
        for place, callback in result.places.items():
            runs.setdefault(place, Run(run.scenario, place, callback))
    return list(runs.values())


def main():
    parser = argparse.ArgumentParser(prog="uv run python tests/suites/shortage", description=__doc__)
    parser.add_argument("scenarios", nargs="*", default=list(SCENARIOS), help=", ".join(SCENARIOS))
    parser.add_argument("--only", default="", metavar="PATTERN", help="try only the places that match")
    parser.add_argument("--sample", type=int, metavar="COUNT", help="try only so many places")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample")
    parser.add_argument("--verbose", action="store_true", help="show the logs of the nodes")
    options = parser.parse_args()
    runs = [run for run in list_runs(options.scenarios) if re.search(options.only, str(run))]
    print(f"{len(runs)} places: {dict(Counter(run.target.kind for run in runs))}", flush=True)
    if options.sample is not None:
        runs = sorted(runs, key=lambda run: random.Random(f"{options.seed} {run}").random())[: options.sample]
    if options.verbose:
        logging.basicConfig(level=logging.INFO)
    verdicts = Counter()
    for run, result in perform_all(runs):
        verdicts[result.verdict] += 1
        if result.verdict in ("wrong", "not reached"):
            print(f"{result.verdict}: {run}\n    {result.details}", flush=True)
    print(dict(verdicts))
    return int(verdicts["wrong"] > 0 or verdicts["not reached"] >= len(runs) / 20)


if __name__ == "__main__":
    sys.exit(main())
