"""The CPU time of queries of 1 ms to 1 s on a large state, relative to that with ``query_threads = false``.

Target: at most 3 times. For scans of many small sets, that is only an aim.
"""

import gc
import logging
from dataclasses import dataclass
from itertools import chain, islice, repeat
from statistics import median
from time import process_time, thread_time

from raftkit_core import Config, Replicated, command, query
from raftkit_core.testing.cluster import memory_cluster

from ..measure import Pace, Row, figure, in_new_process

WORK_MS = 1, 10, 18, 22, 30, 50, 90, 110, 300, 1000


@dataclass
class Order:
    customer: str
    cents: int


def first(count, table):
    """The first ``count`` values of ``table``, in as many passes as that takes."""
    return islice(chain.from_iterable(repeat(table.values())), count)


def compute():
    until = thread_time() + 0.0001
    while thread_time() < until:
        pass


class Shop(Replicated, run_on="leader"):
    orders: dict[str, Order]
    orders_by_customer: dict[int, dict[int, Order]]
    balances: dict[int, dict[str, int]]
    tags: dict[int, set[int]]

    @command
    def fill(self, start: int, end: int) -> None:
        for key in range(start, end):
            self.orders[f"order {key}"] = Order("ann", key)
            self.orders_by_customer.setdefault(key // 4, {})[key] = Order("ann", key)
            self.balances[key] = {"EUR": key, "USD": 1}
            self.tags[key] = {key, 1}

    @command
    def remove(self) -> None:
        del self.orders["order 0"]

    @query
    def flat_look_ups(self, count: int) -> int:
        return sum(compute() or self.orders[f"order {key + 1}"].cents for key in range(count))

    @query
    def nested_look_ups(self, count: int) -> int:
        return sum(compute() or self.balances[key]["EUR"] for key in range(count))

    @query
    def flat_scan(self, count: int) -> int:
        return sum(order.cents for order in first(count, self.orders))

    @query
    def nested_scan(self, count: int) -> int:
        return sum(order.cents for orders in first(count, self.orders_by_customer) for order in orders.values())

    @query
    def small_dicts_scan(self, count: int) -> int:
        return sum(sum(balance.values()) for balance in first(count, self.balances))

    @query
    def small_sets_scan(self, count: int) -> int:
        return sum(sum(tags) for tags in first(count, self.tags))


QUERIES = {
    "flat_look_ups": "look-ups in a flat dict",
    "nested_look_ups": "look-ups in nested dicts",
    "flat_scan": "scan of a flat dict of records",
    "nested_scan": "scan of dicts with four records each",
    "small_dicts_scan": "scan of dicts with two numbers each",
    "small_sets_scan": "scan of sets with two numbers each",
}
UNIT = "times the CPU time without threads"


async def cost_ms(shop, name, count):
    began = process_time()
    await getattr(shop, name)(count)
    return (process_time() - began) * 1000


async def sweep(in_loop, with_threads, name, points):
    count = 10
    ratios = []
    await cost_ms(with_threads, name, count)
    for work_ms in points:
        for _ in range(3 if work_ms < 300 else 2):
            count = max(1, round(count * work_ms / await cost_ms(in_loop, name, count)))
        runs = range(7 if work_ms < 300 else 3)
        ratios.append(
            median([await cost_ms(with_threads, name, count) / await cost_ms(in_loop, name, count) for _ in runs])
        )
    return ratios


def lone_node(**settings):
    config = Config(freeze_gc=True, election_timeout_min_ms=5000, election_timeout_max_ms=10_000, **settings)
    return memory_cluster(1, machine=Shop, config=config)


async def measure(pace):
    logging.disable(logging.WARNING)
    points = WORK_MS if pace.warms_up else (1, 22)
    async with lone_node(query_threads=False) as one, lone_node() as other:
        shops = [Shop(await cluster.leader(), timeout=60) for cluster in (one, other)]
        for shop in shops:
            for start in range(0, pace.keys // 5, 1000):
                await shop.fill(start, start + 1000)
        gc.collect()
        rows = [figure(what, UNIT, *await sweep(*shops, name, points)) for name, what in QUERIES.items()]
        for shop in shops:
            await shop.remove()  # a table with a gap is slower to copy
        ratios = await sweep(*shops, "flat_look_ups", points)
        return [*rows, figure("look-ups in a flat dict, after a key was removed", UNIT, *ratios)]


async def long_queries(pace: Pace) -> list[Row]:
    return await in_new_process(measure, pace)
