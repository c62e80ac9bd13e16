"""Each fault in the table of the testing guide has an effect."""

import asyncio

import pytest

from raftkit_core.errors import RaftError
from raftkit_core.testing import Simulation

pytestmark = pytest.mark.virtual_time


def on_disks(name, value):
    return lambda cluster: [setattr(cluster.disk(node), name, value) for node in cluster.ids]


def in_weather(name, value):
    return lambda cluster: setattr(cluster.hub.weather, name, value)


def between_all(name):
    return lambda cluster: [getattr(cluster, name)(a, b) for a in cluster.ids for b in cluster.ids if a != b]


def on_two(name):
    return lambda cluster: [getattr(cluster, name)(node) for node in cluster.ids[:2]]


DELAYS = {
    "disk latency": on_disks("latency", 0.2),
    "disk latency, a range": on_disks("latency", (0.2, 0.3)),
    "hung": on_disks("hung", True),
    "full": on_disks("full", True),
    "failing": on_disks("failing", 1),
    "latency": in_weather("latency", 0.1),
    "loss": in_weather("loss", 1),
    "bandwidth": in_weather("bandwidth", 20_000),
    "partition": lambda cluster: cluster.partition(*({node} for node in cluster.ids)),
    "cut": between_all("cut"),
    "hold": between_all("hold"),
    **{name: on_two(name) for name in ("isolate", "crash", "pause")},
}


async def is_quick(cluster):
    try:
        await asyncio.wait_for(cluster.kv_put("key", bytes(10_000)), 0.19)
    except RaftError, TimeoutError:
        return False
    return True


@pytest.mark.parametrize("name", DELAYS)
@pytest.mark.slow
async def test_a_fault_delays_or_stops_writes(name):
    async with Simulation(0, 3) as cluster:
        await cluster.kv_put("warm", b"up")
        assert await is_quick(cluster)
        DELAYS[name](cluster)
        assert not await is_quick(cluster)
        await cluster.settle()


async def test_a_latency_slows_every_write_after_random_faults():
    async with Simulation(0, 3) as cluster:
        await cluster.disturb(1)
        await cluster.settle()
        DELAYS["disk latency"](cluster)
        assert not any([await is_quick(cluster) for _ in range(5)])


async def test_a_task_may_be_cancelled_as_the_last_step():
    async def withdraws_slowly():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)

    task = asyncio.create_task(withdraws_slowly())
    await asyncio.sleep(0)
    assert task.cancel()
