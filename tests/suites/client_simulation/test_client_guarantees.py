"""Single situations for a client, on each kind of connection, with real nodes on the simulated clock and network."""

import asyncio
import math
from contextlib import suppress
from types import SimpleNamespace

import pytest
from simulated_machine import simulated_machine

from raftkit_core import Config
from raftkit_core.errors import BadRequest, Overloaded, RaftError, Unreachable
from raftkit_core.testing.virtual_time import OWNER
from raftkit_core.types.keys import Range
from raftkit_http import Client
from raftkit_http.client.base import HttpClusterClient
from raftkit_http.routes import websocket
from suites.client_simulation import operations
from suites.client_simulation.history import History
from suites.client_simulation.machines import HangingKv
from suites.client_simulation.world import World

pytestmark = pytest.mark.slow


@pytest.fixture(params=["direct", "websocket", "http"])
def kind(request, monkeypatch):
    if request.param == "websocket":
        monkeypatch.setattr(websocket, "is_direct", lambda request: False)
    return HttpClusterClient if request.param == "http" else Client


def simulate(scene, members=1, machine=HangingKv):
    """Run ``scene(world, leader)`` on the host "user"."""

    async def play():
        OWNER.set("user")
        plan = SimpleNamespace(seed=1, config=Config(), machines=[machine] * 4, has_segments=False)
        world = World(plan, asyncio.get_running_loop(), History(), None)
        del world.cluster.members[members:]
        async with world.fault("founding"):
            await operations.found(world)
        try:
            await scene(world, world.cluster.leader)
        finally:
            for host in world.cluster.running:
                await host.stop()
            await asyncio.gather(*world.cluster.burials)

    with simulated_machine(1) as runner:
        runner.get_loop().ends_at = 600
        runner.run(play())


async def download(client):
    return b"".join([chunk async for chunk in client.read_snapshot()])


def test_calls_wait_for_the_restart_of_their_only_node(kind):
    async def scene(world, host):
        async with kind([host.url], timeout=10) as client:
            await client.kv_put("a", b"1")
            await client.trigger_snapshot()
            await asyncio.sleep(1)
            snapshot = await download(client)
            await host.stop()
            calls = asyncio.gather(client.kv_get("a"), download(client), client.kv_put("b", b"2"))
            await asyncio.sleep(3)
            await host.start()
            found, downloaded, _ = await calls
            assert (found.value, downloaded, (await client.kv_get("b")).value) == (b"1", snapshot, b"2")

    simulate(scene)


def test_only_a_client_that_never_reached_a_node_fails_at_once_where_nothing_listens(kind):
    async def scene(world, host):
        async def seconds_of(call):
            began = world.now()
            with pytest.raises(Unreachable, match="connection refused"):
                await call
            return world.now() - began

        async with kind([host.url]) as used, kind([host.url]) as fresh:
            await used.status()
            await host.stop()
            assert await seconds_of(fresh.kv_put("a", b"1")) < 0.1
            assert await seconds_of(used.status_of(host.url)) < 0.1
            assert 4.7 < await seconds_of(used.kv_put("a", b"1")) <= 5

    simulate(scene)


@pytest.mark.parametrize("first", ["read", "write", "watch"])
@pytest.mark.thorough(unless="^websocket-read$")
def test_calls_get_past_many_forgotten_connections(kind, first):
    async def scene(world, host):
        async with kind([host.url], timeout=2) as client:
            written = await client.kv_put("a", b"1")
            await asyncio.gather(*(client.kv_list() for _ in range(20)))
            await asyncio.sleep(2)
            for connection in world.network.connections_of("user"):
                connection.drop()
            if first == "write":
                await client.kv_put("b", b"2")
            elif first == "watch":
                changes = client.watch("a", written.revision)
                assert (await anext(changes)).value == b"1"
                await changes.aclose()
            assert (await client.kv_get("a")).value == b"1"

    simulate(scene)


def test_a_write_gets_past_a_forgotten_connection_after_a_slow_one(kind):
    async def scene(world, host):
        async with kind([host.url], timeout=5) as client:
            await client.kv_put("a", b"1")
            usual = host.disk.latency
            host.disk.at_once = 0
            host.disk.latency = 2, 2
            began = world.now()
            await client.kv_put("a", b"2")
            assert world.now() - began >= 2
            host.disk.latency = usual
            await asyncio.sleep(2)
            for connection in world.network.connections_of("user"):
                connection.drop()
            await client.kv_put("a", b"3")
            assert (await client.kv_get("a")).value == b"3"

    simulate(scene)


@pytest.mark.parametrize("descending", [False, True], ids=["frame", "POST"])
def test_a_slow_query_may_take_most_of_the_timeout_at_the_only_endpoint(descending):
    async def scene(world, host):
        async with Client([host.url], timeout=5) as client:
            for _ in range(2):  # the second opens the connection for frames
                await client.kv_range(Range("key", descending=descending))
            await asyncio.sleep(0.1)
            world.network.latency = (2, 2)
            assert (await client.kv_range(Range("key", descending=descending))).count == 0

    simulate(scene)


@pytest.mark.parametrize("sync_seconds", [0.05, 2])
@pytest.mark.thorough(keep_one_in=2)
def test_the_stop_of_a_sole_member_leaves_no_unknown_outcome(kind, sync_seconds):
    async def scene(world, host):
        written = set()

        async def write(name):
            await asyncio.sleep(name / 50)
            async with kind([host.url], timeout=6) as client:
                try:
                    while True:
                        await client.kv_put(key := f"{name}/{len(written)}", b"")
                        written.add(key)
                except RaftError as error:
                    return error.outcome

        host.disk.at_once, host.disk.latency = 0, (sync_seconds, sync_seconds)
        writing = asyncio.gather(*map(write, range(4)))
        await asyncio.sleep(0.4)
        await host.stop()
        assert set(await writing) == {"not_applied"}
        host.disk.at_once = 1
        await host.start()
        async with Client([host.url]) as client:
            assert {each.key for each in await client.kv_list()} == written != set()

    simulate(scene)


def test_a_write_that_crosses_the_close_of_its_connection_is_repeated(kind):
    async def scene(world, host):
        async with kind([host.url], timeout=10, discover=False) as client:
            await client.kv_put("a", b"1")
            world.network.latency = (0.05, 0.05)
            writing = asyncio.create_task(client.kv_put("a", b"2"))
            await host.stop()
            await host.start()
            await writing
            assert (await client.kv_range()).records[0].version == 2

    simulate(scene)


@pytest.mark.thorough
def test_a_rolling_restart_behind_the_balancer_costs_no_error(kind):
    async def scene(world, _):
        async def write(key):
            async with kind([world.balancer.url], discover=False) as client:
                count = 0
                while not restarts.done():
                    await client.kv_put(key, b"%d" % (count := count + 1))
                    assert (await client.kv_list(key))[0].value == b"%d" % count

        async def restart():
            for host in world.cluster.members:
                await asyncio.sleep(0.5)
                await host.stop()
                await host.start()
                await asyncio.sleep(1)

        world.network.latency = (0.005, 0.02)
        restarts = asyncio.create_task(restart())
        await asyncio.gather(restarts, *map(write, "abcd"))

    simulate(scene, members=3)


@pytest.mark.parametrize("timeout", [365 * 86400, math.inf, math.nan, "5"])
@pytest.mark.thorough(keep_one_in=2)
def test_an_unusual_timeout_concerns_only_its_own_call(kind, timeout):
    async def scene(world, host):
        async def write():
            with suppress(BadRequest):
                await client.kv_put("unusual", b"", timeout=timeout)
                await client.kv_get("unusual", timeout=timeout)

        async with kind([host.url]) as client:
            await asyncio.gather(client.kv_put("a", b""), write(), client.kv_put("b", b""))
            assert len(await client.kv_list()) == 2 + (timeout in (365 * 86400, math.inf))

    simulate(scene)


@pytest.mark.parametrize("timeout", [0, -1])
def test_a_client_without_a_time_limit_works_and_a_call_without_time_says_so(kind, timeout):
    async def scene(world, host):
        async with kind([host.url], timeout=math.inf) as client:
            await client.kv_put("a", b"")
            with pytest.raises(Overloaded, match="timeout was over before"):
                await client.kv_put("b", b"", timeout=timeout)
            assert len(await client.kv_list()) == 1

    simulate(scene)
