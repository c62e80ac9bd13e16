"""CPU time relative to the previous release for the main figures, a lone read of a key, and many watchers."""

import asyncio
import os
import random
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from uuid import uuid4

from raftkit_http import Client

from ..bench_against_commit import extract
from ..box_office import OnRaftkit, office_servers, tutorial
from ..cluster import Program, answer_requests, raftkit_servers, running
from ..measure import SEGMENTS, Pace, Row, closed_loop, share_of_a_core
from ..shop import DATACLASSES, MODELS
from ..shop_node import shop_nodes
from .beside_etcd import ALONE, HEADLINES, MANY_CLIENTS
from .classes import call_in_leader
from .previous_release import COMMIT, Costs, compare, previous_release, ratios, request
from .records import CALLERS, PAY
from .watches_and_ranges import watching


async def headlines(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        previous = previous_release(Path(folder))
        examples = extract(COMMIT, ("docs/examples",), Path(folder)) / "docs/examples/boxoffice/src"
        rows = []
        for side in _keys, _commands, partial(_sales, examples), _watchers:
            rows += ratios([await compare(partial(side, pace), previous, pace) for _ in range(pace.runs)])
    return rows


async def _keys(_pace: Pace, stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    (callers,) = await stack.enter_async_context(running(Program("cases.previous_release", environment)))
    servers = await stack.enter_async_context(raftkit_servers("--storage", SEGMENTS, environment=environment))
    rows = (*HEADLINES, f"durable writes: {MANY_CLIENTS.name}", f"linearizable reads: {ALONE.name}")
    costs = {what: partial(request, callers, servers, what) for what in rows}
    # A resting node may not wake at all in a shorter time.
    return costs | {"an idle node": lambda seconds: share_of_a_core(servers.pids, max(4 * seconds, 0.5))}


async def _commands(pace: Pace, stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    async def pay(programs: tuple[Program, ...], callers: int, seconds: float) -> float:
        return (await call_in_leader(programs, callers, seconds, name="pay")).cpu_us

    orders = max(pace.keys // 100, 500)
    dataclasses = await stack.enter_async_context(shop_nodes(DATACLASSES, orders, environment=environment))
    models = await stack.enter_async_context(shop_nodes(MODELS, orders, environment=environment))
    return {
        f"{PAY}: {CALLERS} concurrent requests, {DATACLASSES}": partial(pay, dataclasses, CALLERS),
        f"{PAY}: {CALLERS} concurrent requests, {MODELS}": partial(pay, models, CALLERS),
        f"{PAY}: one at a time, {DATACLASSES}": partial(pay, dataclasses, 1),
    }


async def _sales(examples: Path, pace: Pace, stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    """Both releases run the class of the previous one."""
    environment = {"PYTHONPATH": os.pathsep.join([str(examples), *environment.values()])}
    (callers,) = await stack.enter_async_context(running(Program("cases.previous_release_headlines", environment)))
    servers = await stack.enter_async_context(office_servers(environment))
    await callers.ask("book", url=await servers.leader(), count=pace.many)

    async def repeat(what: str, outstanding: int, seconds: float) -> float:
        return await callers.ask(what, outstanding=outstanding, seconds=seconds, pids=servers.pids)

    return {
        f"a sale: {CALLERS} concurrent requests": partial(repeat, "sell", CALLERS),
        "a sale: one at a time": partial(repeat, "sell", 1),
        f"a look-up: {CALLERS} concurrent requests": partial(repeat, "look_up", CALLERS),
        "a look-up: one at a time": partial(repeat, "look_up", 1),
    }


async def _watchers(pace: Pace, stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    prefixes = ["settings/"] * pace.many
    servers = await stack.enter_async_context(raftkit_servers("--storage", SEGMENTS, environment=environment))
    watchers = await stack.enter_async_context(watching(servers, prefixes))

    async def change(seconds: float) -> float:
        return (await watchers.broadcasts(prefixes, 8 * seconds)).cpu_us  # long enough to include periodic work

    return {f"one change to {pace.many:,} watchers": change}


class Customers:
    """The program with the client of one release. It is killed in the end."""

    async def book(self, url: str, count: int) -> None:
        self._office = tutorial.Office(await Client([url], timeout=60, retry_writes=True).__aenter__())
        self._bookings = await asyncio.gather(*(self._office.hold(name, name, name) for name in map(str, range(count))))

    async def sell(self, outstanding: int, seconds: float, pids: list[int]) -> float:
        async def sale() -> None:
            name = uuid4().hex
            booking = await office.hold(name, name, name)
            await office.pay(booking.id)
            await office.booking(booking.id)
            await office.ticket()

        office = OnRaftkit(self._office)
        return (await closed_loop([sale] * outstanding, seconds, pids, warm_up_calls=1)).cpu_us

    async def look_up(self, outstanding: int, seconds: float, pids: list[int]) -> float:
        callers = [lambda: self._office.booking(random.choice(self._bookings).id)] * outstanding
        return (await closed_loop(callers, seconds, pids, warm_up_calls=3)).cpu_us


if __name__ == "__main__":
    asyncio.run(answer_requests(Customers()))
