"""Elections and the latency of writes on three real nodes, alone and beside a heavy read on the leader.

uv run --directory tests python -m benchmarks.bench_beside_writes [--load NAME]
"""

import argparse
import asyncio
import subprocess
import sys
import time
from dataclasses import dataclass
from statistics import median

from benchmarks.cluster import TESTS, raftkit_servers
from raftkit_core import Replicated, command, query


@dataclass(frozen=True)
class Booking:
    guest: str
    seat: int
    price: float


class Ledger(Replicated, run_on="leader"):
    amounts: dict[int, int]
    bookings: dict[int, Booking]

    @command
    def fill(self, first: int, count: int) -> None:
        self.bookings.update({key: Booking(f"guest {key}", key, 2.5) for key in range(first, first + count)})

    @command
    def book(self, first: int, count: int) -> None:
        self.amounts.update({key: time.time_ns() for key in range(first, first + count)})

    @query
    def report(self, seconds: float) -> int:
        """Scan the state again and again, and return the number of different sums."""
        until, sums = time.monotonic() + seconds, set()
        while time.monotonic() < until:
            sums.add(sum(amount % 1000 for amount in self.amounts.values()))
        return len(sums)


async def long_query(client, is_smoke):
    ledger = Ledger(client, timeout=60)
    for first in range(0, 5000 if is_smoke else 100_000, 5000):
        await ledger.book(first, 5000)

    async def run():
        assert await ledger.report(0.3 if is_smoke else 5) == 1

    return run


async def export(client, is_smoke):
    count = 2000 if is_smoke else 1_000_000
    for first in range(0, count, 2000):
        await Ledger(client, timeout=60).fill(first, 2000)
    status = await client.status()
    leader = next(each.node.peer for each in status.members if each.id == status.leader)

    async def run():
        words = sys.executable, "-m", "raftkit_cli", "-e", leader, "state", "export", "bookings"
        process = await asyncio.create_subprocess_exec(*words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        _, notes = await process.communicate()
        assert notes.endswith(b"exported rows: %d\n" % (count + 1)), notes

    return run


LOADS = {"query": long_query, "export": export}
"""Each fills the state, and returns the function beside which the writes are timed."""


async def write_ms(client, load):
    running, found = asyncio.ensure_future(load), []
    while not running.done():
        began = time.perf_counter()
        await Ledger(client, timeout=60).book(0, 1)
        found.append((time.perf_counter() - began) * 1000)
    await running
    return found


async def measure(name, is_smoke):
    flags = "--storage", "segments:log", "--state-machine", "import:benchmarks.bench_beside_writes:Ledger"
    async with (
        raftkit_servers(*flags, environment={"PYTHONPATH": str(TESTS)}) as servers,
        servers.client(await servers.leader()) as client,
    ):
        load = await LOADS[name](client, is_smoke)
        alone = await write_ms(client, asyncio.sleep(0.1 if is_smoke else 2))
        term = (await client.status()).term
        beside = await write_ms(client, load())
        print(
            f"{name}: {(await client.status()).term - term} elections; median write {median(alone):.1f} ms alone,"
            f" {median(beside):.1f} ms beside it ({median(beside) / median(alone):.1f} times);"
            f" slowest {max(beside):.0f} ms"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--load", choices=LOADS, action="append")
    parser.add_argument("--smoke", action="store_true")
    options = parser.parse_args()
    for each in options.load or LOADS:
        asyncio.run(measure(each, options.smoke))
