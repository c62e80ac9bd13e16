"""Measure every published figure, and print them as Markdown.

--case writes measures one section, and --both-logs repeats further sections on SQLite. If a gap is within noise,
measure its section again with more --runs.

The sections previous-release… name each row that costs over 5 % more CPU time than in the last release. A row with many
callers varies by about 3 % between runs, and by a tenth on a machine whose speed changes. To compare with another
commit, run: python -m benchmarks.bench_against_commit main
"""

import argparse
import asyncio
import os
import platform
import re
import shutil
import sys
import sysconfig
import time
from collections.abc import Awaitable, Callable
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from msgspec.structs import replace

from . import results
from .baselines import etcd, postgres
from .cases import (
    beside_etcd,
    beside_postgres,
    beside_redis,
    classes,
    containers,
    groups,
    indexes,
    large_database,
    large_state,
    lock_queue,
    long_queries,
    many_keys,
    many_watches,
    narrow_link,
    operating,
    overload,
    previous_release,
    previous_release_headlines,
    previous_release_sizes,
    records,
    watches_and_ranges,
)
from .measure import FULL, ON_SQLITE, SMOKE, SQLITE, Pace, Row, tell

if sys.platform != "win32":
    import resource

CASES: dict[str, Callable[[Pace], Awaitable[list[Row]]]] = {
    "records": records.commands,
    "postgres": beside_postgres.sales,
    "redis": beside_redis.recipes,
    "scans": records.scans,
    "long-queries": long_queries.long_queries,
    "indexes": indexes.indexes,
    "growth": records.growth,
    "sizing": records.sizing,
    "writes": beside_etcd.writes,
    "reads": beside_etcd.reads,
    "locks": beside_etcd.locks,
    "watchers": watches_and_ranges.watchers,
    "idle-watches": many_watches.waiting,
    "resuming-watches": many_watches.resuming,
    "ranges": watches_and_ranges.ranges,
    "narrow-link": narrow_link.narrow_link,
    "overload": overload.overload,
    "classes": classes.beside_pysyncobj,
    "previous-release": previous_release.with_defaults,
    "previous-release-choices": previous_release.with_choices,
    "previous-release-headlines": previous_release_headlines.headlines,
    "previous-release-sizes": previous_release_sizes.sizes,
    "containers": containers.containers,
    "choices": operating.choices,
    "operating": operating.operating,
    "lock-queue": lock_queue.lock_queue,
    "large-state": large_state.large_state,
    "large-database": large_database.large_database,
    "many-keys": many_keys.many_keys,
    "groups": groups.idle_groups,
}
ONE_LOG_AT_A_TIME = ("choices", "operating", "lock-queue", "large-state", "many-keys", "groups")
"""These cases use the segment log. The others do not depend on the log, or let both logs take turns."""
NOT_OPTIMISED = "not optimised"
RUNS_MAX = {"previous-release": 3, "previous-release-choices": 3, "previous-release-sizes": 3}
"""One run of these takes minutes, and no page has their figures."""


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--smoke", action="store_true", help="one short run of each, to see that it works")
    parser.add_argument("--both-logs", action="store_true", help=f"also on SQLite: {', '.join(ONE_LOG_AT_A_TIME)}")
    parser.add_argument("--case", action="append", choices=list(CASES), help="only this one; may be repeated")
    parser.add_argument("--runs", type=int, default=FULL.runs, help="the number of turns")
    parser.add_argument("--write", action="store_true", help="put the results into results.md")
    arguments = parser.parse_args()
    if not all(map(shutil.which, ("etcd", "h2load"))) or not all(map(find_spec, ("aetcd", "pysyncobj", "uvloop"))):
        parser.error("needs `apt-get install etcd-server nghttp2-client`, and `uv run --group bench`")
    if "postgres" in (arguments.case or CASES) and not (
        postgres.programs() and find_spec("asyncpg") and find_spec("psycopg")
    ):
        parser.error("the case postgres needs `apt-get install postgresql`, and `uv run --group bench`")
    if arguments.write and _python_build() == NOT_OPTIMISED:
        parser.error("the peers are optimised builds, so figures need such a Python too: uv run --python PYTHON")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # for 1,000 clients or groups

    pace = SMOKE if arguments.smoke else replace(FULL, runs=arguments.runs)
    if arguments.runs < FULL.runs:
        pace = replace(pace, description="**provisional: few turns**")
    elif pace.runs > FULL.runs:
        pace = replace(pace, description=f"medians of {pace.runs} turns")
    conditions = _conditions(pace)
    rows: dict[str, list[Row]] = {}
    for name in arguments.case or CASES:
        began = time.monotonic()
        rows[name] = _measure(name, pace)
        if arguments.both_logs and name in ONE_LOG_AT_A_TIME:
            on_sqlite = _measure(name, replace(pace, storage=SQLITE))
            rows[name] += [replace(row, who=row.who + ON_SQLITE) for row in on_sqlite]
        tell(f"--- {name}: {time.monotonic() - began:.0f} s")
        if arguments.write:
            results.update(name, results.section(conditions, rows[name]), order=CASES)
    sys.stdout.write(results.render({name: results.section(conditions, each) for name, each in rows.items()}))


def _measure(name: str, pace: Pace) -> list[Row]:
    import uvloop

    pace = replace(pace, runs=min(pace.runs, RUNS_MAX.get(name, pace.runs)))
    run = uvloop.run if name == "postgres" else asyncio.run  # a slow loop would hold back PostgreSQL's callers most
    try:
        return run(CASES[name](pace))
    except Exception as error:  # a stall of the machine must not cost the whole run
        tell(f"--- {name} failed, and runs once more: {error!r}")
        return run(CASES[name](pace))


def _python_build() -> str:
    """Every Python process of a benchmark runs on this interpreter: nodes, clients and peers."""
    if Path(sys.base_prefix, "conda-meta").is_dir():
        return "conda-forge's build"
    if sys.base_prefix == "/usr" and Path("/etc/debian_version").exists():
        return "Debian's build"  # its sysconfig describes the shared library, and not the optimised program
    return "optimised" if "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS") else NOT_OPTIMISED


def _conditions(pace: Pace) -> str:
    info = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.+)", info, re.MULTILINE)
    processor = re.sub(r"\(R\)|\(TM\)| Processor", "", model[1]) if model else platform.machine()
    return (
        f"raftkit {version('raftkit-core')} on CPython {platform.python_version()} ({_python_build()}),"
        f" etcd {etcd.version()}, PySyncObj {version('pysyncobj')}. Servers and clients share {os.cpu_count()} cores"
        f" ({processor}). {time.strftime('%Y-%m-%d')}, {pace.description}."
    )


if __name__ == "__main__":
    main()
