"""The callers of a class take turns by the time that their commands need."""

import asyncio

import pytest

from raftkit_core import Replicated, command
from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("cheap_calls", [0, 30])
async def test_quick_calls_wait_for_one_costly_call_of_another_caller_and_not_for_one_each(cheap_calls):
    loop = asyncio.get_running_loop()

    class Shop(Replicated, name="shop/1", run_on="leader"):
        costly_calls: int

        @command
        def work(self, seconds: float) -> int:
            loop._virtual_now += seconds
            self.costly_calls += bool(seconds)
            return self.costly_calls

    async with memory_cluster(1, machine=Shop) as cluster:
        leader = await cluster.leader()
        async with leader.open_session() as session:
            costs = [0.02] * 5 + [0] * cheap_calls + [0.02] * 100
            load = asyncio.gather(*(Shop(session).work(each) for each in costs))
            await asyncio.sleep(0.2)
            seen = await asyncio.gather(*(Shop(leader).work(0) for _ in range(50)))
            assert seen[-1] < 30
            assert await load == sorted(await load)
