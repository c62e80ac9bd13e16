"""What a shipped program uses: ``work``, dated timers, ``admin.backup`` and migrations, small and large, through each
interface. A lone node and its callers share this process, so the CPU time is that of both.

``python -m benchmarks.bench_shipped_program [--smoke] [work] [timers] [backup] [migration]``
"""

import argparse
import asyncio
import os
import resource
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from raftkit_core import Node, Raft, Replicated, command, migration, open_raft, query
from raftkit_core.recipes import WorkQueue
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client, SyncClient

PAGE = 1000


@dataclass
class Item:
    name: str
    euros: float
    cents: int = 0


class Earlier(Replicated, name="shipped/1"):
    jobs: WorkQueue[bytes]
    items: dict[int, Item]
    blobs: dict[int, bytes]
    fired: int

    @command
    def fill(self, first: int, count: int) -> None:
        self.items.update({key: Item(f"item {key}", 2.5) for key in range(first, first + count)})

    @command
    def store(self, key: int, blob: bytes) -> None:
        self.blobs[key] = blob

    @command
    def remind(self, count: int, is_dated: bool) -> None:
        for _ in range(count):
            (self.at(self.now + timedelta(milliseconds=1)) if is_dated else self.after(ms=1)).fire()

    @command
    def fire(self) -> None:
        self.fired += 1

    @query
    def count_fired(self) -> int:
        return self.fired

    @query
    def cents(self, key: int) -> int:
        return self.items[key].cents


class Later(Earlier):
    @migration(1, each="items")
    def to_cents(self, key: int) -> None:
        self.items[key].cents = round(self.items[key].euros * 100)


@contextmanager
def timed(what: str, count: int, unit: str) -> Iterator[None]:
    began, used = time.perf_counter(), time.process_time()
    yield
    seconds, cpu = time.perf_counter() - began, time.process_time() - used
    print(f"{what}: {seconds:.2f} s, {cpu / count * 1e6:,.0f} µs of CPU for each {unit}", flush=True)


@asynccontextmanager
async def node(folder: Path, url: str, release: type = Earlier) -> AsyncIterator[Raft]:
    options = {"storage": "segments:log", "data_dir": folder, "initial_cluster": {"n1": Node(url)}}
    async with open_raft("n1", network=url, state_machine=release, **options) as raft:
        yield raft


@asynccontextmanager
async def interfaces(folder: Path) -> AsyncIterator[dict[str, Any]]:
    (url,) = free_urls(1)
    async with node(folder, url) as raft, Client([url], timeout=60) as client:
        await Earlier(client).count_fired()
        blocking = SyncClient([url], timeout=60)
        try:
            yield {"embedded": raft, "Client": client, "SyncClient": blocking}
        finally:
            await asyncio.to_thread(blocking.close)


async def drain(connection: Any, count: int) -> None:
    stop, done = threading.Event(), []

    def handle(job: object) -> None:
        done.append(None)
        if len(done) >= count:
            stop.set()

    async def handle_async(job: object) -> None:
        handle(job)

    jobs = Earlier(connection).jobs
    if isinstance(connection, SyncClient):
        await asyncio.to_thread(lambda: jobs.work(handle, concurrency=16, stop=stop).result())
    else:
        await jobs.work(handle_async, concurrency=16, stop=stop)


async def work(folder: Path, scale: float) -> None:
    async with interfaces(folder) as found:
        jobs = Earlier(found["embedded"]).jobs
        for size, count in (100, int(3000 * scale)), (100_000, int(200 * scale)):
            for name, connection in found.items():
                for first in range(0, count, 50):
                    await asyncio.gather(*(jobs.put(bytes(size)) for _ in range(min(50, count - first))))
                with timed(f"work, {count:,} jobs of {size:,} bytes, {name}", count, "job"):
                    await drain(connection, count)


async def timers(folder: Path, scale: float) -> None:
    async with interfaces(folder) as found:
        app = Earlier(found["Client"])
        for count in 10, int(10_000 * scale):
            for name, is_dated in ("after", False), ("at", True):
                wanted = await app.count_fired() + count
                with timed(f"timers, {count:,} from {name}", count, "timer"):
                    for first in range(0, count, PAGE):
                        await app.remind(min(PAGE, count - first), is_dated)
                    await app.count_fired().until(wanted.__eq__, timeout=600)


async def backup(folder: Path, scale: float) -> None:
    async with interfaces(folder) as found:
        app = Earlier(found["embedded"])
        for megabytes in 1, int(100 * scale) + 1:
            for key in range(2 * megabytes):
                await app.store(key, os.urandom(500_000))
            for name, connection in found.items():
                await app.fire()  # so that each backup needs a new snapshot
                file = folder / f"{name}-{megabytes}"
                with timed(f"backup, {megabytes} MB, {name}", megabytes, "MB"):
                    if isinstance(connection, SyncClient):
                        await asyncio.to_thread(connection.admin.backup, file)
                    else:
                        await connection.admin.backup(file)


async def migrate(folder: Path, scale: float) -> None:
    """The peak of memory is that of the process, so the sizes must grow, and no other part may have run."""
    (url,) = free_urls(1)
    for count in (int(each * scale) for each in (1000, 100_000, 1_000_000)):
        async with node(folder / str(count), url) as raft:
            for first in range(0, count, PAGE):
                await Earlier(raft, timeout=60).fill(first, min(PAGE, count - first))
        del raft
        with timed(f"a start with {count:,} records", count, "record"):
            async with node(folder / str(count), url) as raft:
                assert await Earlier(raft, timeout=600).cents(count - 1) == 0
        del raft
        with timed(f"a start that migrates {count:,} records", count, "record"):
            async with node(folder / str(count), url, Later) as raft:
                assert await Later(raft, timeout=3600).cents(count - 1) == 250
        del raft
        print(f"peak of memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024} MiB")


PARTS = {"migration": migrate, "work": work, "timers": timers, "backup": backup}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", choices=list(PARTS))
    parser.add_argument("--smoke", action="store_true", help="a hundredth of the sizes")
    given = parser.parse_args()
    for part in given.parts or PARTS:
        with tempfile.TemporaryDirectory() as place:
            asyncio.run(PARTS[part](Path(place), 0.01 if given.smoke else 1))
