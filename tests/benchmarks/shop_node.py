"""A program that embeds a node of the shop in the recommended form. It also runs on release 0.1.15."""

import asyncio
import gc
import json
import random
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftkit_core import Config, Node, Raft, Replicated, command, open_raft, query
from raftkit_core.errors import RaftError

from .cluster import LIMIT_SECONDS, Program, addresses, answer_requests, leader_of, running, until
from .embedded_node import Measuring
from .measure import SEGMENTS, closed_loop
from .shop import FILL_BATCH, KINDS, plain_shop


def replicated_shop(kind: type) -> type:
    plain = plain_shop(kind)

    class Shop(Replicated, name="shop/1", run_on="leader"):
        orders: dict[int, kind]
        balances: dict[str, int]
        recent: deque[int] = deque(maxlen=1000)  # noqa: RUF012

        fill, assign, change_field, pay = map(command, (plain.fill, plain.assign, plain.change_field, plain.pay))
        revenue = query(plain.revenue)

        @query
        def size(self) -> int:
            return len(self.orders)

    return Shop


class MeasuringShop(Measuring):
    def __init__(self, raft: Raft, shop: type) -> None:
        super().__init__(raft)
        self._shop = shop(raft, timeout=LIMIT_SECONDS)
        self._longest_pause = self._collection_began = 0.0

    async def read(self) -> int:
        await self._raft.wait(LIMIT_SECONDS).any_leader()
        return await self._shop.size()

    async def fill(self, orders: int) -> None:
        async def add(first: int) -> bool:
            with suppress(RaftError):  # an election is counted, and must not end the run
                await self._shop.fill(first)
                return True
            return False

        for first in range(await self.read(), orders, FILL_BATCH):
            await until(partial(add, first))

    async def call(self, name: str, outstanding: int, seconds: float, servers: list[int]) -> dict[str, Any]:
        method, orders = getattr(self._shop, name), await self.read()
        callers = [lambda: method(random.randrange(orders))] * outstanding
        return msgspec.to_builtins(await closed_loop(callers, seconds, servers))

    async def scan(self) -> float:
        """The CPU time of a query that reads all orders, in ms."""
        began = time.process_time()
        await self._shop.revenue()
        return (time.process_time() - began) * 1000

    async def watch_pauses(self) -> None:
        """From now on, note the CPU time of each pass of the event loop, and of each collection in any thread."""
        gc.callbacks.append(self._on_collection)
        self._on_pass(time.thread_time())

    def _on_pass(self, before: float) -> None:
        self._longest_pause = max(self._longest_pause, time.thread_time() - before)
        asyncio.get_running_loop().call_later(0.005, self._on_pass, time.thread_time())

    def _on_collection(self, phase: str, _info: Any) -> None:
        if phase == "start":
            self._collection_began = time.thread_time()
        self._longest_pause = max(self._longest_pause, time.thread_time() - self._collection_began)

    async def longest_pause(self) -> float:
        return self._longest_pause

    async def term(self) -> int:
        return self._raft.metrics().value.current_term

    async def snapshot(self) -> None:
        """Returns when a new snapshot has all orders, and the log before it is purged."""
        await self._shop.change_field(0)
        await self.read()
        applied = self._raft.metrics().value.last_applied.index
        while (snapshot := self._raft.metrics().value.snapshot) is None or snapshot.index < applied:
            await self._build_snapshot()
        self._raft.trigger().purge_log(applied)

    async def add_learner(self, node_id: str, url: str) -> None:
        await self._raft.add_learner(node_id, Node(url), blocking=False)


async def fill(programs: tuple[Program, ...], orders: int) -> None:
    """Fill in parts, because each request to a program has a time limit."""
    for count in (*range(0, orders, 100_000), orders):
        await (await leader_of(programs)).ask("fill", orders=count)


@asynccontextmanager
async def shop_nodes(
    kind: str, orders: int = 0, *, count: int = 3, environment: dict[str, str] | None = None
) -> AsyncIterator[tuple[Program, ...]]:
    members = addresses(count)
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        program = partial(Program, "shop_node", environment, members=members, folder=folder, kind=kind)
        async with running(*(program(node_id=name, url=url) for name, url in members.items())) as programs:
            await fill(programs, orders)
            yield programs


async def main(node_id: str, url: str, members: dict[str, str], folder: str, kind: str) -> None:
    shop = replicated_shop(KINDS[kind])
    async with open_raft(
        node_id,
        storage=SEGMENTS,
        network=url,
        state_machine=shop,
        data_dir=Path(folder, node_id),
        initial_cluster={name: Node(each) for name, each in members.items()} or None,
        config=Config(freeze_gc=True) if hasattr(Config(), "freeze_gc") else Config(),
    ) as raft:
        gc.freeze()
        await answer_requests(MeasuringShop(raft, shop))


if __name__ == "__main__":
    import uvloop

    uvloop.run(main(**json.loads(sys.argv[1])))
