"""``retry_writes`` of embedded nodes, with their HTTP transport on the simulated clock and network."""

import asyncio
from functools import partial

import pytest

from raftkit_core import Raft
from raftkit_core.replicated.machine import machine_maker
from raftkit_core.types.kv import Put, WriteResult
from raftkit_http import Client
from suites.client_simulation.cluster import spawn
from suites.client_simulation.etcd_client import EtcdClient
from suites.client_simulation.scenes import others
from suites.client_simulation.test_client_guarantees import simulate
from suites.client_simulation.test_retried_writes import Tally, sessions_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def retrying_nodes(monkeypatch):
    monkeypatch.setattr(Raft, "start", partial(Raft.start, retry_writes=True))


async def add(host, numbers):
    """The calls of the program that embeds the node of ``host``."""

    async def program():
        return await asyncio.gather(*(Tally(host.raft, timeout=60).add(number) for number in numbers))

    return await spawn(host.process, program())


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.thorough
def test_a_program_goes_on_after_a_pause_beyond_the_time_of_its_session(role):
    async def scene(world, leader):
        host = leader if role == "leader" else others(world, leader)[0]
        await add(host, [0])
        world.loop.freeze(host.process)
        await asyncio.sleep(80)
        assert not any(sessions_of(other) for other in others(world, host))
        world.loop.thaw(host.process)
        assert await add(host, [1, 2]) == [1, 2]
        assert await spawn(host.process, counts_at(host)) == {0: 1, 1: 1, 2: 1}

    simulate(scene, 3, machine_maker(Tally))


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("after", [0.01, 0.03, 0.05])
@pytest.mark.thorough
def test_writes_under_way_survive_a_pause_of_their_program(role, after):
    async def scene(world, leader):
        host = leader if role == "leader" else others(world, leader)[0]
        await add(host, [0])
        world.network.latency = (0.03, 0.03)
        adding = asyncio.ensure_future(add(host, [1, 2, 3]))
        await asyncio.sleep(after)
        assert not adding.done()
        world.loop.freeze(host.process)
        await asyncio.sleep(40)
        world.loop.thaw(host.process)
        assert await adding == [1, 2, 3]
        assert await spawn(host.process, counts_at(host)) == dict.fromkeys(range(4), 1)

    simulate(scene, 3, machine_maker(Tally))


async def counts_at(host):
    return await Tally(host.raft, timeout=60).counts()


def test_writes_of_remote_clients_stay_out_of_the_nodes_session():
    async def scene(world, leader):
        for host in leader, others(world, leader)[0]:
            async with Client([host.url], discover=False) as client, EtcdClient([host.url], 5) as gateway:
                await client.kv_put("a", b"")
                await client.write_many([Put("a", b"")] * 3)
                await client.kv_delete_range("a", previous=True)
                await client.lease_revoke(await client.lease_grant(60))
                await gateway.execute(Put("a", b""), WriteResult)
        assert not sessions_of(leader)

    simulate(scene, 3)
