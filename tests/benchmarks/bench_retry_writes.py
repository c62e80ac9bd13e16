"""The CPU time that ``retry_writes`` adds to the tutorial's ``hold``, for a client and three nodes on the segment log.

uv run --directory tests python -m benchmarks.bench_retry_writes
"""

import argparse
import asyncio
import importlib
import itertools
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

from raftkit_http import Client, SyncClient

ROOT = Path(__file__).parents[2]
CALLERS = 64
SETTINGS = '[state_machine]\nname = "import:boxoffice.office:Office"\n[raft]\nsnapshot_policy = "logs:1000000"\n'
numbers = itertools.count()


def cpu_seconds(cluster):
    stats = [
        Path(f"/proc/{each.process.pid}/stat").read_text().rpartition(")")[2].split() for each in cluster.nodes.values()
    ]
    return time.process_time() + sum(int(each[11]) + int(each[12]) for each in stats) / os.sysconf("SC_CLK_TCK")


def hold(office):
    name = str(next(numbers))
    return office.hold(name, name, name)


async def many_tasks(office, calls):
    async def call():
        for _ in range(calls // CALLERS):
            await hold(office)

    await asyncio.gather(*(call() for _ in range(CALLERS)))


async def one_thread(office, calls):
    await asyncio.to_thread(lambda: [hold(office).result() for _ in range(calls)])


async def compare(cluster, rounds, load, calls, *offices):
    """Run ``load`` on the two ``offices`` in turns. The first round only warms up."""
    costs = [[], []]
    for _ in range(rounds + 1):
        for office, found in zip(offices, costs, strict=True):
            before = cpu_seconds(cluster)
            await load(office, calls)
            found.append((cpu_seconds(cluster) - before) / calls * 1e6)
    plain, retried = (statistics.median(each[1:]) for each in costs)
    print(f"{load.__name__}: {plain:.0f} µs without the option, {retried:.0f} µs with it, {retried / plain - 1:+.0%}")


async def main(folder, rounds):
    os.environ["PYTHONPATH"] = str(ROOT / "docs/examples/boxoffice/src")
    sys.path += [os.environ["PYTHONPATH"], str(ROOT / "tests/support")]
    office = importlib.import_module("boxoffice.office").Office
    async with importlib.import_module("real_cluster").real_cluster(folder, SETTINGS) as cluster:
        urls = list(cluster.urls.values())
        async with Client(urls, timeout=30) as plain, Client(urls, timeout=30, retry_writes=True) as retried:
            for name in cluster.urls:
                await cluster.caught_up(plain, name)
            await compare(cluster, rounds, many_tasks, 15 * CALLERS, office(plain), office(retried))
        with SyncClient(urls, timeout=30) as plain, SyncClient(urls, timeout=30, retry_writes=True) as retried:
            await compare(cluster, rounds, one_thread, 200, office(plain), office(retried))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(main(Path(name), parser.parse_args().rounds))
