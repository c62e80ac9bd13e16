"""The watches of each method are checked at their own pace, and all of them in about a tenth of the time."""

import asyncio
from collections import Counter

import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.services.classes.watched_queries import WatchedQueries
from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.virtual_time

runs = Counter()


class Stock(Replicated, name="stock/1"):
    count: int

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def first(self) -> bool:
        return self._is_negative("first")

    @query
    def second(self) -> bool:
        return self._is_negative("second")

    @query
    def third(self) -> bool:
        return self._is_negative("third")

    def _is_negative(self, method: str) -> bool:
        runs[method] += 1
        return self.count < 0


@pytest.mark.parametrize(
    ("costs", "expected"),
    [
        ({"first": 0.02, "second": 0, "third": 0}, {"first": 11, "second": 40, "third": 40}),
        ({"first": 0.01, "second": 0.01, "third": 0.01}, {"first": 8, "second": 8, "third": 8}),
    ],
    ids=["cheap methods do not delay a costly one", "costly methods share the time"],
)
async def test_checks_in_two_seconds_of_writes(costs, expected, monkeypatch):
    check_all = WatchedQueries._check_all

    async def with_costs(self, waiters):
        before = runs.copy()
        await check_all(self, waiters)
        return sum(costs[method] for method in runs - before)

    monkeypatch.setattr(WatchedQueries, "_check_all", with_costs)
    monkeypatch.setattr(WatchedQueries, "_run_slow", lambda self: asyncio.sleep(0))
    async with memory_cluster(1, machine=Stock) as cluster, asyncio.TaskGroup() as group:
        stock = Stock(cluster.raft("n1"))
        await stock.add()
        tasks = [group.create_task(getattr(stock, method)().until()) for method in costs]
        await asyncio.sleep(1)
        runs.clear()
        for _ in range(200):
            await stock.add()
            await asyncio.sleep(0.01)
        for task in tasks:
            task.cancel()
    assert dict(runs) == pytest.approx(expected, abs=2)
