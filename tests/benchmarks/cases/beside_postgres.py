"""The tutorial's box office through a ``Client``, beside the same work on PostgreSQL.

In a turn, the callers of one side hold seats for a while, pay for all of them, look up bookings, and send all tickets.
A *sale* is one of each of these four. Every result is checked, and in the end each server must have all sales.
"""

import asyncio
import gc
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any
from uuid import uuid4

from raftkit_http import Client

from ..baselines.postgres import Postgres, postgres_cluster
from ..baselines.postgres_office import TABLES, WithFunctions, WithTransactions
from ..box_office import OnRaftkit, office_servers, tutorial
from ..cluster import LIMIT_SECONDS, Program, Servers, running, until
from ..measure import Pace, Row, Sample, cpu_seconds, percentile, tell, with_checkpoints

CALLERS = 64
LOADS = {f"{CALLERS} concurrent requests": CALLERS, "one at a time": 1}
FORMS = {"transactions": WithTransactions, "functions": WithFunctions}
SALE = "a sale"
WORKERS = 16
MIXED = f"a `hold` to three look-ups: {WORKERS} blocking workers"
BY_LEASE = "a look-up with `lease`"
SETTLE_SECONDS = 0.05
"""The third server may finish its work after the callers have their results. That work counts too."""
BOOKINGS_OF_A_CUSTOMER = 4


@dataclass
class Side:
    name: str
    callers: list[Any]
    replicas: list[Any]
    """A caller at each server, which reads only that server's data."""
    cpu_seconds: Callable[[], float]
    by_lease: Any = None
    """raftkit's caller for reads that ask no quorum. PostgreSQL's reads never do."""
    tidy: Callable[[], Awaitable[None]] | None = None
    seats: dict[int, str] = field(default_factory=dict)
    unpaid: int = 0
    numbers: Iterator[int] = field(default_factory=count)

    async def turn(self, callers: int, sales: Iterable[object], seconds: float) -> dict[str, Sample]:
        """Make a sale for each of ``sales``, and look up bookings for ``seconds``."""
        held: list[int] = []
        sent: list[int] = []

        async def hold(caller: Any, _: object) -> None:
            number = next(self.numbers)
            found = await caller.hold(uuid4().hex, f"A{number}", f"c{number // BOOKINGS_OF_A_CUSTOMER}@example.org")
            self.seats.setdefault(found.id, f"A{number}")
            self._expect(found, found.id, "held")
            held.append(found.id)

        async def pay(caller: Any, booking: int) -> None:
            self._expect(await caller.pay(booking), booking, "paid")

        async def look_up(caller: Any, _: object) -> None:
            booking = random.choice(bookings)
            self._expect(await caller.booking(booking), booking, "paid")

        async def look_up_by_lease(caller: Any, _: object) -> None:
            await look_up(self.by_lease or caller, None)

        async def ticket(caller: Any, _: object) -> None:
            sent.append((await caller.ticket()).id)

        gc.collect()
        steps = {"`hold`": await self._measure(callers, hold, sales)}
        bookings = list(self.seats)
        steps["`pay`"] = await self._measure(callers, pay, held)
        steps["a look-up"] = await self._measure(callers, look_up, _for_seconds(seconds))
        steps["a ticket"] = await self._measure(callers, ticket, held)
        assert sorted(sent) == sorted(held), f"{self.name} has not sent each ticket once"
        by_lease = await self._measure(callers, look_up_by_lease, _for_seconds(seconds))
        if self.tidy is not None:
            await self.tidy()
        rate = 1 / sum(1 / step.value for step in steps.values())
        return {SALE: Sample(rate, cpu_us=sum(step.cpu_us for step in steps.values()))} | steps | {BY_LEASE: by_lease}

    async def turn_of_workers(self, workers: Iterable[Program], position: int, seconds: float) -> Sample:
        cpu_before, began = self.cpu_seconds(), time.perf_counter()
        done = await asyncio.gather(*(each.ask("run", side=position, seconds=seconds) for each in workers))
        latencies = [each for _, some in done for each in some]
        rate = len(latencies) / (time.perf_counter() - began)
        self.unpaid += sum(held for held, _ in done)
        await asyncio.sleep(SETTLE_SECONDS)
        cpu_us = (self.cpu_seconds() - cpu_before) / len(latencies) * 1e6
        return Sample(rate, percentile(latencies, 0.5), percentile(latencies, 0.99), cpu_us)

    def _expect(self, found: Any, booking: int, status: str) -> None:
        expected = (booking, self.seats[booking], status, tutorial.PRICE)
        assert (found.id, found.seat, found.status, found.price) == expected, f"{self.name} has answered {found!r}"

    async def _measure(self, callers: int, operation: Callable[..., Awaitable[None]], items: Iterable[Any]) -> Sample:
        """The callers share ``items``, and each has one operation under way."""
        latencies: list[float] = []
        left = iter(items)

        async def repeat(caller: Any) -> None:
            for item in left:
                called = time.perf_counter()
                await operation(caller, item)
                latencies.append(time.perf_counter() - called)

        cpu_before = self.cpu_seconds()
        began = time.perf_counter()
        async with asyncio.timeout(LIMIT_SECONDS):
            await asyncio.gather(*map(repeat, self.callers[:callers]))
        rate = len(latencies) / (time.perf_counter() - began)
        await asyncio.sleep(SETTLE_SECONDS)
        cpu_us = (self.cpu_seconds() - cpu_before) / len(latencies) * 1e6
        return Sample(rate, 1000 * percentile(latencies, 0.5), 1000 * percentile(latencies, 0.99), cpu_us)

    async def is_replicated(self) -> bool:
        sales = len(self.seats)
        return {await replica.totals() for replica in self.replicas} == {
            (sales * tutorial.PRICE, sales + self.unpaid, 0)
        }


def _for_seconds(seconds: float) -> Iterator[None]:
    end = time.perf_counter() + seconds
    yield
    while time.perf_counter() < end:
        yield


async def _on_raftkit(stack: AsyncExitStack, servers: Servers) -> Side:
    client = await stack.enter_async_context(Client([await servers.leader()], timeout=30, retry_writes=True))
    replicas = []
    for url in servers.urls.values():
        alone = await stack.enter_async_context(Client([url], discover=False, timeout=30))
        replicas.append(OnRaftkit(tutorial.Office(alone, consistency="stale")))
    callers = [OnRaftkit(tutorial.Office(client))] * CALLERS
    by_lease = OnRaftkit(tutorial.Office(client, consistency="lease"))
    return Side("raftkit", callers, replicas, partial(cpu_seconds, servers.pids), by_lease)


async def _on_postgres(cluster: Postgres, form: str) -> Side:
    await cluster.admin.execute(f"CREATE SCHEMA {form}; SET search_path = {form}; {TABLES}")
    callers = [FORMS[form](await cluster.connect(cluster.ports[0], form)) for _ in range(CALLERS)]
    replicas = [FORMS[form](await cluster.connect(port, form)) for port in cluster.ports]
    name = f"PostgreSQL {cluster.admin.get_server_version().major}, {form}"
    return Side(name, callers, replicas, cluster.cpu_seconds, tidy=partial(cluster.tidy, form))


async def sales(pace: Pace) -> list[Row]:
    rows: dict[tuple[str, str], Row] = {}
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(postgres_cluster())
        servers = await stack.enter_async_context(office_servers())
        sides = [await _on_raftkit(stack, servers), *[await _on_postgres(cluster, form) for form in FORMS]]
        if pace.warms_up:
            for side in sides:
                await side.turn(CALLERS, range(3000), pace.seconds / 4)
        for _ in range(pace.runs):
            for load, callers in LOADS.items():
                turns = [await side.turn(callers, _for_seconds(pace.seconds / 2), pace.seconds / 4) for side in sides]
                tell(f"{SALE}: {load}: {', '.join(f'{turn[SALE].value:,.0f}' for turn in turns)} per second")
                for step in turns[0]:
                    for side, turn in zip(sides, turns, strict=True):
                        key = f"{step}: {load}", side.name
                        rows.setdefault(key, Row(*key, "per second", [])).samples.append(turn[step])
        targets = {"urls": list(servers.urls.values()), "port": cluster.ports[0]}
        async with running(*(Program("web_worker", **targets) for _ in range(WORKERS))) as workers:
            runs = {side.name: partial(side.turn_of_workers, workers, at) for at, side in enumerate(sides)}
            for run in runs.values():
                await run(2 * pace.seconds)  # they start, and find the leader
            mixed = await with_checkpoints(MIXED, runs, pace)
        for side in sides:
            await until(side.is_replicated)
    return [*rows.values(), *mixed]
