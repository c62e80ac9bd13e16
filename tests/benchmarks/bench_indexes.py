"""What declared indexes cost, beside no index and beside a dict that the class keeps by hand.

uv run --directory tests python -m benchmarks.bench_indexes {large,inserts,deploy} [--records N] [--smoke]

``large`` restores a snapshot in a process for each class, and reads and writes without a network or a disk.
``inserts`` writes to three nodes in one process. Both give CPU times. ``deploy`` gives three real nodes four indexes.
"""

import argparse
import asyncio
import gc
import heapq
import json
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from time import monotonic, process_time
from types import SimpleNamespace

from benchmarks.cluster import LIMIT_SECONDS, TESTS, Servers, get, raftkit_servers, until
from raftkit_core import Config, Replicated, command, index, query
from raftkit_core.errors import RaftError
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running.frozen import FrozenRun
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.testing import run_virtual
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.util.collector import COLLECTOR
from raftkit_http import Client

START = datetime(2026, 1, 1, tzinfo=UTC)
SMALL = 1000
WRITES_A_SECOND = 50


@dataclass
class Booking:
    id: int
    seat: str
    email: str
    price: Decimal
    made: datetime
    status: str


def booking(id, size):
    email = f"user{id * 7919 % (size // 4)}@example.org"
    status = "paid" if id % 10 == 0 else "held"
    return Booking(id, f"S{id * 2654435761 % 2**32}", email, Decimal(25), START + timedelta(seconds=id), status)


class NoIndex(Replicated, name="bench/1", run_on="leader"):
    bookings: dict[int, Booking]

    @command
    def hold(self, id: int, size: int) -> None:
        self._add(booking(id, size))

    @command
    def load(self, first: int, count: int, size: int, looks: bool) -> None:
        for id in range(first, first + count):
            row = booking(id, size)
            if looks:
                self._knows(row.email)
            self._add(row)

    @query
    def paid_page(self, id: int) -> list[Booking]:
        return heapq.nlargest(20, (b for b in self.bookings.values() if b.status == "paid"), key=lambda b: b.made)

    def _add(self, row):
        self.bookings[row.id] = row

    def _knows(self, email):
        return False


class ByHand(NoIndex):
    ids_by_email: dict[str, set[int]]

    def _add(self, row):
        self.bookings[row.id] = row
        self.ids_by_email.setdefault(row.email, set()).add(row.id)

    def _knows(self, email):
        return email in self.ids_by_email


class OneIndex(NoIndex):
    by_email = index(NoIndex.bookings, lambda b: b.email)

    def _knows(self, email):
        return email in self.by_email


class FourIndexes(OneIndex):
    by_id = index(NoIndex.bookings)
    by_status = index(NoIndex.bookings, lambda b: (b.status, b.made))
    seats = index(NoIndex.bookings, lambda b: b.seat, where=lambda b: b.status != "expired", unique=True)

    @query
    def paid_page(self, id: int) -> list[Booking]:
        found, _ = self.by_status.of("paid").range(below=START + timedelta(seconds=id)).descending().page(20)
        return list(found)

    @query
    def counts(self) -> set[int]:
        return {len(each) for each in (self.bookings, self.by_id, self.by_email, self.by_status, self.seats)}


KINDS = NoIndex, ByHand, OneIndex, FourIndexes
OneIndex.__name__ = FourIndexes.__name__ = "NoIndex"  # a renamed class would convert the snapshot, which is slow

# --- a large state ----------------------------------------------------------------------------------------------------


def micros(function, batches):
    """The mean time of a call in the quickest batch, because other processes disturb even CPU time."""
    times = []
    for batch in batches:
        began = process_time()
        for each in batch:
            function(each)
        times.append((process_time() - began) / len(batch))
    return min(times) * 1e6


async def save(kind, size, path):
    gc.disable()
    machine = machine_type(kind)()
    values = {"bookings": {id: booking(id, size) for id in range(size)}}
    for row in values["bookings"].values() if kind is ByHand else ():
        values.setdefault("ids_by_email", {}).setdefault(row.email, set()).add(row.id)
    machine.set_state(machine.schema.state_of(values))
    path.write_bytes(b"".join([chunk async for chunk in machine.snapshot()]))


def resident_mib():
    return int(Path("/proc/self/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


async def start(machine, path):
    async def chunks():
        with path.open("rb") as file:
            while chunk := file.read(2**16):
                yield chunk

    COLLECTOR.attach(machine, freeze=True)
    task = asyncio.ensure_future(machine.restore(SimpleNamespace(last_log_id=None, time_ms=0), chunks()))
    longest = 0
    began = process_time()
    while not task.done():
        last = process_time()
        await asyncio.sleep(0)
        longest = max(longest, process_time() - last)
    task.result()
    return {"start, s": process_time() - began, "its longest step, ms": longest * 1000, "memory, MiB": resident_mib()}


async def measure(kind, size, path):
    def call(name, *arguments):
        return machine.schema.methods[name].call_type(*arguments)

    def as_in_a_thread(query):
        assert len(FrozenRun(machine, PreparedQuery(machine, query), may_read_time=True).run()) == 20

    def run(command):
        copy.run(command, 1, 0)
        assert copy.refusal is None, copy.refusal
        copy.keep()

    machine = machine_type(kind)()
    found = await start(machine, path)
    dice = Random(1)
    pages = [[call("paid_page", dice.randrange(250, size)) for _ in range(50)] for _ in range(20)]
    if kind is FourIndexes:
        found["a page of 20, µs"] = micros(machine.answer, pages)
        found["the same for a thread, µs"] = micros(as_in_a_thread, pages)
    if kind is NoIndex:
        found["a page of 20 by a scan, ms"] = micros(machine.answer, [pages[0][:1]]) / 1000
    copy = await machine.working_copy()
    for number, (inserts, looks) in enumerate([(1000, False), (200, True), (1000, True)]):
        name = f"{inserts} inserts in a command{', each after a look-up' * looks}, ms"
        found[name] = micros(run, [[call("load", size + 1000 * number, inserts, size, looks)]]) / 1000
    return found


def run_async(function, *arguments):
    return asyncio.run(function(*arguments))


def large(size):
    found = {}
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, max_tasks_per_child=1) as processes:
        for kind, records in [(FourIndexes, SMALL), *((each, size) for each in KINDS)]:
            stored = ByHand if kind is ByHand else NoIndex
            if not (path := Path(folder, f"{stored.__name__}{records}")).exists():
                processes.submit(run_async, save, stored, records, path).result()
            figures = found[kind, records] = processes.submit(run_async, measure, kind, records, path).result()
            print(f"{kind.__qualname__}, {records:,} records")
            print(*(f"  {name}: {value:.1f}" for name, value in figures.items()), sep="\n", flush=True)
    for name, kind, base in (
        ("a page of 20, µs", FourIndexes, (FourIndexes, SMALL)),
        ("the same for a thread, µs", FourIndexes, (FourIndexes, SMALL)),
        ("memory, MiB", OneIndex, (ByHand, size)),
        ("start, s", FourIndexes, (NoIndex, size)),
    ):
        ratio = found[kind, size][name] / found[base][name]
        print(f"{name.partition(',')[0]}: {ratio:.2f} times {base[0].__qualname__} with {base[1]:,} records")


# --- inserts ----------------------------------------------------------------------------------------------------------


async def inserts(size):
    """The classes take turns at random, so that all meet the same disturbances. Followers apply within the turn."""
    times = {kind: [] for kind in KINDS}
    async with AsyncExitStack() as stack:
        clusters = {kind: await stack.enter_async_context(memory_cluster(3, machine=kind)) for kind in KINDS}
        for first in range(0, size, 64):
            for kind, cluster in Random(first).sample(list(clusters.items()), len(KINDS)):
                app = kind(await cluster.leader())
                began = process_time()
                await asyncio.gather(*(app.hold(id, size) for id in range(first, first + 64)))
                await cluster.applied((await cluster.leader()).metrics().value.last_applied.index)
                times[kind].append((process_time() - began) / 64)
    for kind, each in times.items():
        ratio = median(each) / median(times[ByHand])
        print(
            f"{kind.__qualname__}: {median(each) * 1e6:.0f} µs for an insert on three nodes; {ratio:.2f} times ByHand"
        )


# --- a rolling deploy -------------------------------------------------------------------------------------------------


class Deployed(Servers):
    release = "NoIndex"

    def own_flags(self, node_id):
        return ["--storage", "segments:log", "--state-machine", f"import:benchmarks.bench_indexes:{self.release}"]


async def succeeds(call):
    with suppress(RaftError):
        await call()
        return True


async def write_steadily(app, size, is_over):
    """Return the duration of each write. A slow one does not hold back the next."""

    async def write(id):
        began = monotonic()
        await app.hold(id, size)
        return monotonic() - began

    writes = []
    first = monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in count():
            if is_over.is_set():
                break
            writes.append(tasks.create_task(write(size + number)))
            await asyncio.sleep(first + number / WRITES_A_SECOND - monotonic())
    return [each.result() for each in writes]


async def has_new_leader(url, former):
    node = json.loads(await get(f"{url}/v1/leader"))["data"]["node"]
    return node is not None and node["peer"] != former


async def restart_all(servers, client, rest_seconds):
    """Always restart the leader if it has the old release, which is the hardest order. Return the number of
    handovers, which are the changes of the leader that come sooner than an election timeout."""
    servers.release = "FourIndexes"
    old = list(servers.urls)
    handovers = 0
    while old:
        leader = (await client.status()).leader
        old.remove(node_id := leader if leader in old else old[0])
        began = monotonic()
        servers.processes[node_id].terminate()
        if node_id == leader:
            other = next(url for name, url in servers.urls.items() if name != node_id)
            await until(partial(has_new_leader, other, servers.urls[node_id]))
            waited_ms = (monotonic() - began) * 1000
            handovers += waited_ms < Config().election_timeout_min_ms
            print(f"another node leads {waited_ms:.0f} ms after the signal to {node_id}")
        await asyncio.wait_for(servers.processes[node_id].wait(), LIMIT_SECONDS)
        await servers.start(node_id)
        await servers.leader()
        print(f"{node_id} is ready again after {monotonic() - began:.0f} s", flush=True)
        await asyncio.sleep(rest_seconds)
    return handovers


async def deploy(size):
    async with (
        raftkit_servers(environment={"PYTHONPATH": str(TESTS)}, kind=Deployed) as servers,
        Client(list(servers.urls.values()), retry_writes=True) as client,
    ):
        app = FourIndexes(client, timeout=LIMIT_SECONDS)
        for first in range(0, size, 2000):
            await until(partial(succeeds, partial(app.load, first, min(2000, size - first), size, False)))
        term = (await client.status()).term
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            writing = tasks.create_task(write_steadily(app, size, is_over))
            handovers = await restart_all(servers, client, rest_seconds=size / 200_000)
            is_over.set()
        seconds = writing.result()
        elections = (await client.status()).term - term - handovers
        assert await app.counts() == {size + len(seconds)}
        print(
            f"{elections} elections apart from {handovers} handovers; {len(seconds)} writes,"
            f" median {median(seconds) * 1000:.1f} ms, slowest {max(seconds) * 1000:.0f} ms"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=["large", "inserts", "deploy"])
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--smoke", action="store_true")
    options = parser.parse_args()
    records = SMALL if options.smoke else options.records
    if options.case == "large":
        large(records)
    elif options.case == "inserts":
        run_virtual(inserts(128 if options.smoke else 6400))
    else:
        asyncio.run(deploy(records))
