"""What declared indexes cost, beside no index and beside a dict that the class keeps by hand.

``large`` restores a snapshot in a process for each class, and reads and writes without a network or a disk.
``inserts`` writes to three nodes in one process. Both give CPU times. ``deploy`` gives three real nodes four indexes.
"""

import asyncio
import gc
import heapq
import json
import os
import tempfile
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

from raftkit_core import Config, Replicated, command, index, query
from raftkit_core.errors import RaftError
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.running.frozen import FrozenRun
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.testing import run_virtual
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.util.collector import COLLECTOR
from raftkit_http import Client

from ..cluster import LIMIT_SECONDS, TESTS, Servers, get, raftkit_servers, until
from ..measure import Pace, Row, Sample, figure, in_new_process, resident_mib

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


KINDS = {NoIndex: "no index", ByHand: "a dict by hand", OneIndex: "one index", FourIndexes: "four indexes"}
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
    return {
        ("start from a snapshot", "s"): process_time() - began,
        ("longest step of the start", "ms"): longest * 1000,
        ("memory after the start", "MiB"): resident_mib([os.getpid()]),
    }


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
        found["a page of 20", "µs"] = micros(machine.answer, pages)
        found["a page of 20 in a query's thread", "µs"] = micros(as_in_a_thread, pages)
    if kind is NoIndex:
        found["a page of 20 by a scan", "ms"] = micros(machine.answer, [pages[0][:1]]) / 1000
    copy = await machine.working_copy()
    for number, (inserts, looks) in enumerate([(1000, False), (200, True), (1000, True)]):
        if looks and kind is NoIndex:
            continue
        name = f"{inserts:,} inserts in a command{', each after a look-up' * looks}"
        found[name, "ms"] = micros(run, [[call("load", size + 1000 * number, inserts, size, looks)]]) / 1000
    return found


async def large(size):
    async def measured(kind, records):
        stored = ByHand if kind is ByHand else NoIndex
        if not (path := Path(folder, f"{stored.__name__}{records}")).exists():
            await in_new_process(save, stored, records, path)
        found = await in_new_process(measure, kind, records, path)
        return [
            Row(f"{records:,} records: {what}", KINDS[kind], unit, [Sample(value)])
            for (what, unit), value in found.items()
        ]

    with tempfile.TemporaryDirectory() as folder:
        rows = [row for kind in KINDS for row in await measured(kind, size)]
        rows += [row for row in await measured(FourIndexes, SMALL) if "a page" in row.what]
    order = [row.what for row in rows]
    return sorted(rows, key=lambda row: order.index(row.what))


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
    what = "an insert into a small state, on three nodes together"
    return [Row(what, KINDS[kind], "µs", [Sample(median(each) * 1e6)]) for kind, each in times.items()]


# --- a rolling deploy -------------------------------------------------------------------------------------------------


class Deployed(Servers):
    release = "NoIndex"

    def own_flags(self, node_id):
        return ["--storage", "segments:log", "--state-machine", f"import:benchmarks.cases.indexes:{self.release}"]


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
    """Always restart the leader if it has the old release, which is the hardest order. Return the seconds
    of each restart, and the number of handovers: changes of the leader that come sooner than an election timeout."""
    servers.release = "FourIndexes"
    old = list(servers.urls)
    restarts = []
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
        await asyncio.wait_for(servers.processes[node_id].wait(), LIMIT_SECONDS)
        await servers.start(node_id)
        await servers.leader()
        restarts.append(monotonic() - began)
        await asyncio.sleep(rest_seconds)
    return restarts, handovers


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
            restarts, handovers = await restart_all(servers, client, rest_seconds=size / 200_000)
            is_over.set()
        seconds = writing.result()
        elections = (await client.status()).term - term - handovers
        assert await app.counts() == {size + len(seconds)}
    what = f"a rolling deploy of four indexes on {size:,} records"
    return [
        figure(f"{what}: a node is ready again after", "s", *restarts),
        figure(f"{what}: elections apart from the leadership transfers", "elections", elections),
        figure(f"{what}: a write", "ms", *(each * 1000 for each in seconds)),
    ]


async def indexes(pace: Pace) -> list[Row]:
    rows = await in_new_process(inserts, 6400 if pace.warms_up else 128, run=run_virtual)
    return rows + await large(pace.keys) + await deploy(pace.keys)
