"""Three real nodes with 500,000 records serve 50 writes a second, while the leader always runs two reports.

uv run --directory tests python -m benchmarks.bench_overlapping_reports [--seconds 600] [--cycles]

Target: no election with the default timeouts, and memory that does not keep growing. With ``--cycles``, one report
leaves its rows in a reference cycle, and the target does not apply.
"""

import argparse
import asyncio
import mmap
import time
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from statistics import median

from benchmarks.cluster import TESTS, raftkit_servers
from raftkit_core import Replicated, command, query

WRITES_PER_SECOND = 50
CENTS = 100


@dataclass
class Account:
    owner: str
    parent: int
    cents: int


class Bank(Replicated, run_on="leader"):
    accounts: dict[int, Account]

    @command
    def fill(self, first: int, count: int) -> None:
        self.accounts.update({key: Account(f"owner {key}", key // 10, CENTS) for key in range(first, first + count)})

    @command
    def transfer(self, source: int, target: int) -> None:
        self.accounts[source].cents -= 1
        self.accounts[target].cents += 1
        if not source % 10:
            self.accounts[source] = self.accounts.pop(source)

    @query
    def total(self) -> int:
        return sum(account.cents for account in self.accounts.values())

    @query
    def total_of_tree(self, leaves_cycle: bool) -> int:
        """The inner function is a reference cycle, which holds a row for each account until they are cleared."""
        children = defaultdict(list)
        for key, account in self.accounts.items():
            children[account.parent].append((key, account.cents))

        def below(parent):
            return sum(cents + below(key) for key, cents in children.get(parent, ()))

        total = below(0)
        if not leaves_cycle:
            children.clear()
        return total


def resident_mib(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE // 2**20


async def measure(records, seconds, leaves_cycle):
    flags = "--storage", "segments:log", "--state-machine", "import:benchmarks.bench_overlapping_reports:Bank"
    write_ms = []
    report_seconds = []
    dice = Random(0)

    async def write():
        began = time.monotonic()
        await bank.transfer(dice.randint(1, records), dice.randint(1, records))
        write_ms.append((time.monotonic() - began) * 1000)

    async def report(method):
        while (began := time.monotonic()) < start + seconds:
            assert await method() == records * CENTS
            report_seconds.append(time.monotonic() - began)

    async def show_memory():
        for tenth in range(1, 11):
            samples = []
            while not samples or time.monotonic() < start + seconds * tenth / 10:
                samples.append([resident_mib(pid) for pid in servers.pids])
                await asyncio.sleep(0.1)
            peaks = [max(each) for each in zip(*samples, strict=True)]
            print(f"until {seconds * tenth / 10:3.0f} s: at most {peaks} MiB", flush=True)

    async with (
        raftkit_servers(*flags, environment={"PYTHONPATH": str(TESTS)}) as servers,
        servers.client(await servers.leader()) as client,
    ):
        bank = Bank(client, timeout=60)
        for first in range(1, records, 2000):
            await bank.fill(first, 2000)
        term = (await client.status()).term
        start = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for job in (report(bank.total), report(partial(bank.total_of_tree, leaves_cycle)), show_memory()):
                tasks.create_task(job)
            for number in range(seconds * WRITES_PER_SECOND):
                await asyncio.sleep(start + number / WRITES_PER_SECOND - time.monotonic())
                tasks.create_task(write())
        print(
            f"{(await client.status()).term - term} elections; {len(report_seconds)} reports, median"
            f" {median(report_seconds):.1f} s; {len(write_ms)} writes, median {median(write_ms):.0f} ms,"
            f" slowest {max(write_ms):.0f} ms"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=600)
    parser.add_argument("--cycles", action="store_true")
    parser.add_argument("--smoke", action="store_true")
    options = parser.parse_args()
    asyncio.run(measure(*((2000, 1) if options.smoke else (500_000, options.seconds)), options.cycles))
