"""Queries in frames keep what they have by POST, among faults on the simulated clock and network."""

import asyncio

import pytest

from raftkit_core.errors import QuorumNotEnough
from raftkit_core.replicated.machine import machine_maker
from raftkit_http import Client
from raftkit_http.routes import direct, frame_server, websocket
from suites.client_simulation.machines import Workshop
from suites.client_simulation.test_client_guarantees import simulate

pytestmark = pytest.mark.slow

WORKSHOP = machine_maker(Workshop)


class CountingClient(Client):
    posts = 0

    async def _post_query(self, *arguments):
        self.posts += 1
        return await super()._post_query(*arguments)

    async def warm_up(self, *queries):
        """Afterwards, ``queries`` travel in frames."""
        for query in queries * 2:
            self.posts = 0
            await query()
        assert self.posts == 0


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.thorough
def test_concurrent_queries_at_a_follower_share_frames_and_see_every_write(monkeypatch, is_direct):
    async def scene(world, leader):
        follower = next(host for host in world.cluster.members if host is not leader)
        async with Client([leader.url]) as writer, CountingClient([follower.url], discover=False) as client:
            await client.warm_up(Workshop(client).length)
            for callers in 1, 30, 1100:
                total = await Workshop(writer).append("entry")
                assert set(await asyncio.gather(*(Workshop(client).length() for _ in range(callers)))) == {total}
            assert client.posts == 0

    monkeypatch.setattr(websocket, "is_direct", lambda request: is_direct)
    simulate(scene, 3, WORKSHOP)


@pytest.mark.thorough
def test_a_stale_query_passes_writes_and_queries_that_wait_for_a_quorum():
    async def scene(world, leader):
        async with CountingClient([leader.url], discover=False, timeout=1) as client:
            workshop = Workshop(client)
            stale = Workshop(client, consistency="stale")
            await workshop.append("entry")
            await client.warm_up(workshop.length, stale.length)
            world.network.partition([leader.name], [host.name for host in world.cluster.members])
            calls = [workshop.append("stuck") for _ in range(70)] + [workshop.length() for _ in range(100)]
            stuck = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(0.05)
            async with asyncio.timeout(0.01):
                assert await stale.length() == 1
            assert client.posts == 0
            assert {type(error) for error in (await stuck)[70:]} == {QuorumNotEnough}
            world.network.cuts.clear()

    simulate(scene, 3, WORKSHOP)


def test_a_query_that_reads_the_time_of_an_idle_cluster_gets_the_current_one():
    async def scene(world, host):
        async with CountingClient([host.url]) as client:
            workshop = Workshop(client)
            await client.warm_up(lambda: workshop.has_passed(0))
            then = await workshop.stamp()
            await asyncio.sleep(5)
            assert await asyncio.gather(*(workshop.has_passed(then + ms) for ms in (4000, 6000))) == [True, False]
            assert client.posts == 0

    simulate(scene, 1, WORKSHOP)


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
@pytest.mark.thorough(unless="lease")
def test_a_lone_query_at_the_leader_needs_no_task(monkeypatch, consistency):
    async def scene(world, leader):
        async with CountingClient([leader.url], discover=False) as client:
            workshop = Workshop(client, consistency=consistency)
            await client.warm_up(workshop.length)
            monkeypatch.setattr(frame_server.FrameServer, "_queries", None)
            for total in range(1, 4):
                await workshop.append("entry")
                assert await workshop.length() == total
            assert client.posts == 0

    simulate(scene, 3, WORKSHOP)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.thorough
def test_a_query_is_counted_once_even_if_it_reads_the_time(monkeypatch, is_direct):
    async def scene(world, leader):
        async with CountingClient([leader.url], discover=False) as client:
            workshop = Workshop(client)
            for _ in range(5):
                await asyncio.sleep(1)
                await workshop.length()
                await workshop.has_passed(0)
            calls = {each.name: each.calls for each in (await client.status()).methods}
            assert (calls["length"], calls["has_passed"]) == (5, 5)

    monkeypatch.setattr(websocket, "is_direct", lambda request: is_direct)
    simulate(scene, 3, WORKSHOP)


@pytest.mark.parametrize("members", [1, 3])
def test_a_dead_connection_costs_one_query_a_third_of_its_timeout(members):
    async def scene(world, _):
        async with CountingClient([host.url for host in world.cluster.members], timeout=6) as client:
            await client.warm_up(Workshop(client).length)
            for connection in world.network.connections_of("user"):
                connection.drop()
            async with asyncio.timeout(2.3):
                assert [await Workshop(client).length() for _ in range(3)] == [0, 0, 0]
            assert client.posts == 1

    simulate(scene, members, WORKSHOP)


def test_a_late_response_may_take_most_of_the_timeout_at_the_only_endpoint():
    async def scene(world, host):
        async with CountingClient([host.url], timeout=5) as client:
            await client.warm_up(Workshop(client).length)
            world.network.latency = (2, 2)
            assert await Workshop(client).length() == 0

    simulate(scene, 1, WORKSHOP)


@pytest.mark.thorough
def test_a_node_that_refuses_queries_in_frames_is_seldom_asked_again(monkeypatch):
    refused = set()

    async def scene(world, host):
        async with CountingClient([host.url]) as client:
            for _ in range(50):
                assert await Workshop(client).length() == 0
                await asyncio.sleep(0.03)
            assert client.posts == 50
            assert 1 <= len(refused) <= 5

    for module in frame_server, direct:
        monkeypatch.setattr(module, "has_queries", lambda frame: refused.add(frame.id))
    simulate(scene, 1, WORKSHOP)
