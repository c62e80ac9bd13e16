"""Replication on narrow links."""

import asyncio

import pytest

from raftkit_core.testing import Simulation
from raftkit_core.types.kv import Put

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize(("count", "size"), [(1, 60_000), (40, 1500)], ids=["one slow append", "many in a queue"])
async def test_a_narrow_link_carries_each_entry_once(count, size):
    async with Simulation(1) as sim:
        raft = sim.raft(await sim.settle())
        sim.hub.weather.bandwidth = 10_000
        began, sent, writes = sim.loop.time(), sim.hub.counts["append_entries"], []
        for number in range(count):
            writes.append(asyncio.ensure_future(raft.client_write(Put(f"k{number}", bytes(size)), timeout=20)))
            await asyncio.sleep(0.01)
        await asyncio.gather(*writes)
        assert 6 < sim.loop.time() - began < 7
        assert sim.hub.counts["append_entries"] - sent <= 2 * count


async def test_a_narrow_link_that_dies_is_dropped_after_one_timeout():
    async with Simulation(1) as sim:
        leader = await sim.settle()
        follower = next(each for each in sim.ids if each != leader)
        sim.hub.weather.bandwidth = 10_000
        write = asyncio.ensure_future(sim.raft(leader).client_write(Put("k", bytes(80_000)), timeout=20))
        await asyncio.sleep(3)
        links = sim.hub.serving[follower].links
        (link,) = [each for each in links if each._lane == "data" and each._src == leader]
        sim.isolate(follower)
        await asyncio.sleep(1.5)
        assert not link._aborted
        await asyncio.sleep(0.7)
        assert link._aborted
        await write


async def test_a_restarted_node_connects_over_a_narrow_link():
    async with Simulation(1) as sim:
        leader = await sim.settle()
        follower = next(each for each in sim.ids if each != leader)
        sim.hub.weather.bandwidth = 4000
        await sim.restart(follower)
        await sim.raft(leader).kv_put("k", b"v")
        assert (await sim.raft(follower).kv_get("k", timeout=20)).value == b"v"
