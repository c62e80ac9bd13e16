"""Search for bugs with fresh seeds until the time ends. The exit status is 1 if a search has failed.

The searches take turns in a random order, and the last one that has begun is finished. The areas search with:

  engine, nodes    each fault profile of that simulator
  damage, locks …  that profile of nodes, and other searches of its subject
  clients          the simulation of clients, half of it on channels; shared watches, fuzzed channels, access rights
  overload         the combinations of bottlenecks, connections and loads that the part thorough leaves out
  classes          generated classes, edits, queries and indexes
  leaks            samples of that part's cycles
  services         the other randomised tests
  fuzz             the fuzzers, the property tests, and random requests beside etcd
  soaks            real processes under kills and power cuts
"""

import argparse
import itertools
import math
import os
import random
import shlex
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).parents[1]))

from selftest.harnesses import HARNESSES

ROOT = Path(__file__).resolve().parents[2]
LOGS = ROOT / "sim-failures"
SHOWN_LINES = 30
TURN_SECONDS_MAX = 1800


class Search(NamedTuple):
    """One turn runs ``command`` with ``count`` seeds from ``first`` on."""

    name: str
    areas: tuple[str, ...]
    count: int
    command: str


def simulation(ring, profile, areas, count, seconds):
    command = f"python tests/selftest --ring {ring} --profile {profile} --seconds {seconds}"
    return Search(f"{areas[0]}: {profile}", areas, count, command + " --seeds {count} --seed-base {first}")


def seeded(areas, count, *files, workers=2):
    """The randomised tests of ``files``, which are below tests/."""
    names = ", ".join(Path(file).stem.removeprefix("test_") for file in files)
    command = f"pytest -q -n {workers} --part all --seeds {{first}}:{{count}} "
    return Search(f"{areas[0]}: {names}", areas, count, command + " ".join(f"tests/{file}" for file in files))


def classes(count, *names):
    return seeded(("classes",), count, *(f"core/replicated/test_{name}.py" for name in names))


SEARCHES = [
    *(simulation("engine", profile, ("engine",), 24, 15) for profile in HARNESSES["engine"].profiles),
    *(simulation("runtime", profile, ("nodes", profile), 6, 30) for profile in HARNESSES["runtime"].profiles),
    Search(
        "clients: simulation",
        ("clients", "leases", "locks", "timers"),
        8,
        "python tests/suites/client_simulation --count {count} --first {first}",
    ),
    Search(
        "leases: long ones",
        ("leases",),
        16,
        "python tests/suites/client_simulation --long-leases --count {count} --first {first}",
    ),
    seeded(("clients",), 6, "suites/client_simulation/test_shared_watches.py", "http/rights/test_nothing_outside.py"),
    seeded(("clients",), 4, "http/client_api/test_channel_frames.py"),
    seeded(("clients", "overload"), 30, "core/requests/test_forward_batches.py"),
    seeded(("clients",), 40, "core/kv/test_watches_that_are_behind.py"),
    seeded(("clients",), 10, "suites/client_simulation/test_read_write_locks.py"),
    seeded(
        ("overload",), 6, *(f"suites/client_simulation/overload/test_{name}.py" for name in ("overload", "fairness"))
    ),
    classes(100, "declared_types", "edited_programs", "against_plain_python", "copier"),
    classes(40, "leader_programs", "queries_beside_writes", "rows"),
    seeded(("classes", "timers"), 6, "core/replicated/test_migrations_under_faults.py"),
    seeded(("classes", "timers"), 12, "core/replicated/test_dates_under_faults.py"),
    classes(100, "nested_records"),
    seeded(("fuzz",), 10, "core/network/test_secured_transport.py"),
    classes(8, "indexes_against_a_scan", "indexes_in_batches", "random_edits"),
    seeded(("clients", "classes"), 6, "core/replicated/test_watched_queries.py"),
    classes(3, "exact_values", "quick_ways", "upgrades"),
    seeded(
        ("classes",), 4, *(f"core/services/leader_runs/test_{name}.py" for name in ("under_faults", "whole_records"))
    ),
    seeded(("classes",), 20, "core/recipes/test_expiring_dict.py", "core/recipes/test_work_queue.py"),
    seeded(("classes",), 6, "core/recipes/test_named_queues.py"),
    seeded(("clients",), 4, "suites/client_simulation/test_named_queues_under_faults.py"),
    seeded(("clients",), 4, "suites/client_simulation/test_unawaited_commands.py"),
    seeded(("clients",), 4, "suites/client_simulation/test_workers_under_faults.py"),
    seeded(("classes",), 20, "core/recipes/test_topics.py"),
    seeded(("clients",), 6, "suites/client_simulation/test_topics_and_pages.py"),
    Search("leaks: cycles", ("leaks",), 10, "python tests/suites/leaks --sample {count} --seed {first}"),
    seeded(("autopilot", "members"), 100, "core/node/test_start_line.py"),
    seeded(("members", "restores", "damage"), 16, "core/node/way_back/test_acts_under_faults.py"),
    seeded(("autopilot",), 6, "core/services/autopilot/test_many_processes.py"),
    seeded(("services",), 10, "core/services/test_preferred_leader.py", "core/requests/test_skips.py"),
    seeded(("services",), 2, "core/runtime/test_liveness.py", "redis_storage/test_reads_at_a_revision.py"),
    seeded(("services", "damage"), 30, "redis_storage/test_redis_outages.py"),
    seeded(("fuzz",), 1000, "suites/fuzz/test_fuzz_decoders.py"),
    seeded(("fuzz", "damage"), 400, "suites/fuzz/test_fuzz_segments.py"),
    Search("fuzz: property tests", ("fuzz",), 1, "pytest -q -n 2 -m hypothesis --hypothesis-seed {first}"),
    Search(
        "fuzz: the gateway beside etcd",
        ("fuzz",),
        1,
        "pytest -q -n 0 -m etcd -k short --seeds {first}:{count} tests/suites/etcd/test_same_as_etcd.py",
    ),
    seeded(("soaks", "power"), 1, "suites/faults/test_faults_soak.py", workers=0),
    seeded(("soaks",), 1, "suites/soak/test_kills.py", "suites/soak/test_repeated_demo.py", workers=0),
    seeded(("soaks", "locks"), 1, "suites/soak/test_lock_kills.py", workers=0),
    seeded(("soaks", "upgrades"), 1, "released/test_mixed_cluster.py", workers=0),
]
AREAS = sorted({area for search in SEARCHES for area in search.areas})


def take_turn(search, first, pytest_options):
    """Run a search once. If it fails, keep its output and return the command that repeats it."""
    words = shlex.split(search.command.format(first=first, count=search.count))
    words += pytest_options if words[0] == "pytest" else []
    began, log = time.monotonic(), LOGS / f"explore-{first}.log"
    print(f"{search.name}, seeds {first}:{search.count} ... ", end="", flush=True)
    LOGS.mkdir(exist_ok=True)
    with log.open("w") as file:
        options = {"cwd": ROOT, "env": os.environ | {"PYTHONHASHSEED": str(first)}, "stdout": file, "stderr": file}
        try:
            has_passed = subprocess.run(words, timeout=TURN_SECONDS_MAX, **options).returncode == 0
        except subprocess.TimeoutExpired as error:
            has_passed = False
            print(error, file=file)
    print(f"{'passed' if has_passed else 'FAILED'} in {time.monotonic() - began:.0f} s", flush=True)
    if has_passed:
        log.unlink()
        return None
    print(*log.read_text(errors="replace").splitlines()[-SHOWN_LINES:], f"The whole output is in {log}", sep="\n")
    return f"PYTHONHASHSEED={first} uv run --all-groups {shlex.join(words)}"


def explore(searches, minutes, pytest_options=()):
    """Return the exit status."""
    chance, end = random.SystemRandom(), time.monotonic() + 60 * minutes
    seeds, failures, status = Counter(), [], 0
    try:
        for search in itertools.cycle(chance.sample(searches, len(searches))):
            if command := take_turn(search, chance.randrange(10**6, 10**9), pytest_options):
                failures.append(command)
                print(f"To repeat it: {command}\n")
            seeds[search] += search.count
            if time.monotonic() >= end:
                break
    except KeyboardInterrupt:
        print("interrupted")
        status = 130
    print("\n  seeds  search", *(f"{seeds[search]:>7,}  {search.name}" for search in searches), sep="\n")
    print(f"\n{len(seeds)} of {len(searches)} searches have run.", end=" ")
    print("To repeat the failures:" if failures else "None has failed.", *failures, sep="\n")
    return 1 if failures else status


def main(arguments=None):
    parser = argparse.ArgumentParser(
        prog=".ci/explore", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("minutes", metavar="MINUTES", type=float, help="how long to begin new searches")
    parser.add_argument("areas", metavar="AREA", nargs="*", default=AREAS, help=f"{', '.join(AREAS)} (default: all)")
    parser.add_argument("--require-tools", action="store_true", help="fail a test that lacks a tool, as for root")
    options = parser.parse_args(arguments)
    if not 0 < options.minutes < math.inf:
        parser.error("MINUTES must be a positive number")
    if unknown := [area for area in options.areas if area not in AREAS]:
        parser.error(f"there is no area {unknown[0]!r}. Choose from: {', '.join(AREAS)}")
    searches = [search for search in SEARCHES if set(search.areas) & set(options.areas)]
    return explore(searches, options.minutes, ["--require-tools"] * options.require_tools)


if __name__ == "__main__":
    sys.exit(main())
