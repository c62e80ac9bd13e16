"""What an ordinary program does with raftkit: first with nodes of its own, then as a client of another process."""

import asyncio
import sys
import threading
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import uuid4

import aiohttp

from raftkit_core import Config, Node, Replicated, command, index, open_raft, query
from raftkit_http import Client

ORDERS = 2000
SECONDS = 60
"""The timeout of each call."""
QUICK = {"heartbeat_interval_ms": 20, "election_timeout_min_ms": 200}
"""``election_timeout_max_ms`` keeps its default, because it also limits the time of a command."""

observers = []
"""Functions that are called at several moments of the work."""


def observe():
    for each in observers:
        each()


@dataclass
class Order:
    buyer: str
    placed: datetime


class Shop(Replicated, run_on="leader"):
    orders: dict[str, Order] = {}  # noqa: RUF012
    by_buyer = index(orders, lambda order: order.buyer)

    @command
    def place(self, buyer: str, count: int) -> datetime:
        self.orders.update({f"{buyer}/{number}": Order(buyer, datetime.now(UTC)) for number in range(count)})
        return datetime.now(UTC)

    @query
    def count(self, buyer: str, until: datetime) -> int:
        return sum(order.placed <= until for order in self.by_buyer.of(buyer))

    @query
    def report(self, buyer: str) -> int:
        """Scans until it is moved to a thread, which happens only under the GIL."""
        has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
        while has_gil and threading.current_thread().name != "raftkit-query":
            time.sleep(0.001)
            len(self.orders)
        found = sum(order.buyer == buyer for order in self.orders.values())
        observe()
        return found


def node(url, folder, machine, storage="segments:log", **settings):
    config = Config(**QUICK, leader_lease_ms=200, **settings)
    options = {"storage": storage, "state_machine": machine, "config": config}
    return open_raft("n1", network=url, data_dir=folder, initial_cluster={"n1": Node(url)}, **options)


async def use(keys, shop, rival):
    """``keys`` and ``shop`` are nodes or clients. ``rival`` is another connection to the cluster of ``keys``."""
    name = uuid4().hex
    await keys.kv_put(name, b"v", timeout=SECONDS)
    assert (await keys.kv_get(name, timeout=SECONDS)).value == b"v"
    placed = await Shop(shop, timeout=SECONDS).place(name, ORDERS)
    assert await Shop(shop, timeout=SECONDS).count(name, placed) == ORDERS
    assert await Shop(shop, timeout=SECONDS).count(name, datetime.now(UTC)) == ORDERS
    assert await Shop(shop, timeout=SECONDS).report(name) == ORDERS

    async def wait_for_the_lock():
        async with keys.lock(name, wait=SECONDS) as held:
            return held.token

    async with rival.lock(name) as first:
        waiting = asyncio.create_task(wait_for_the_lock())
        while not (waiting.done() or (await rival.list_places(f"lock/{name}")).waiting):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert await waiting > first.token
    observe()


async def as_a_client(keys_url, shop_url):
    async with AsyncExitStack() as stack:
        clients = [Client([url], timeout=SECONDS, retry_writes=True) for url in (keys_url, shop_url, keys_url)]
        await use(*[await stack.enter_async_context(each) for each in clients])


async def embedded(keys_url, shop_url, folder, when_open=lambda: None, **settings):
    async with (
        node(keys_url, folder / "keys", "sqlite-kv", "sqlite:raft.db", **settings) as keys,
        node(shop_url, folder / "shop", Shop, **settings) as shop,
        Client([keys_url], timeout=SECONDS, retry_writes=True) as rival,
    ):
        when_open()
        await use(keys, shop, rival)
        await rival.kv_put("retried", b"v")
        for raft in keys, shop:
            applied = raft.metrics().value.applied_index
            raft.trigger().snapshot()
            await raft.wait(SECONDS).metrics(lambda now, at=applied: now.snapshot and now.snapshot.index >= at)
        async with aiohttp.ClientSession() as http, http.get(f"{keys_url}/metrics") as response:
            assert "raftkit_http_requests_total{" in await response.text()
