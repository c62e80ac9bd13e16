"""A timer whose key exceeds ``max_entry_bytes`` stops no timer after a failover."""

import asyncio

import pytest

from raftkit_core import Config, Replicated, command
from raftkit_core.recipes import Counters
from raftkit_core.testing import Simulation

pytestmark = pytest.mark.virtual_time


class App(Replicated, name="app/1"):
    hits: Counters

    @command
    def add(self, length: int, ttl: float, count: int = 1) -> None:
        for number in range(count):
            self.hits.increment(f"{number}".ljust(length, "x"), ttl=ttl).result()


@pytest.mark.parametrize(("length", "count"), [(6000, 1), (5, 700)])
@pytest.mark.slow
async def test_all_keys_expire_across_a_failover(length, count):
    async with Simulation(0, 3, machine=App, config=Config(max_entry_bytes=4096)) as cluster:
        await App(cluster).add(1, 20)
        await App(cluster).add(length, 1, count)
        await asyncio.sleep(0.5)
        cluster.crash(leader := await cluster.leader())
        await cluster.restart(leader)
        await cluster.run_for(30)
        assert await App(cluster).hits.size() == 0
