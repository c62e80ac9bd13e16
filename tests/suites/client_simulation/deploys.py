"""Scenes for a class whose commands run on the leader: deploys, and what only such a leader must withstand."""

import asyncio
from contextlib import contextmanager

from raftkit_core.errors import Diverged, LevelMismatch
from raftkit_core.state_machine.effects import MAX_EFFECT_BYTES
from raftkit_core.types.log_id import index_of
from raftkit_http import Client
from suites.client_simulation import scenes
from suites.client_simulation.operations import insist, rebuild, replace_data
from suites.client_simulation.scenes import names, others
from suites.client_simulation.shop import NEWEST_BODY, UNIT
from suites.client_simulation.workloads.orders import place, read_books

UNCOMMITTED_BYTES = 300_000
SETTLING_SECONDS = 90
"""A timer may be put off for a minute, if two leaders in a row fall just as it is due."""


async def _install(world, host, **changes):
    """Restart ``host`` with another release."""
    host.make_machine = host.make_machine._replace(**changes)
    if host.raft is not None:
        is_crash = world.random.random() < 0.3
        async with world.fault("deploy"):
            host.crash() if is_crash else await host.stop()
            await world.sleep(0.1, 1.5)
            await host.start()
        await world.sleep(0, 1)


def _hosts(world):
    return world.random.sample(world.cluster.hosts, len(world.cluster.hosts))


def _any_body(world):
    return world.random.randint(1, NEWEST_BODY)


def _client_of(host):
    return Client([host.url], timeout=2, discover=False)


async def _keep_ordering(world, seconds, host):
    until = world.now() + seconds
    async with _client_of(host) as client:
        while world.now() < until:
            await place(world.operator, client=client)
            await world.sleep(0, 0.4)


@contextmanager
def _slow_network(world):
    usual, world.network.latency = world.network.latency, (0.05, 0.15)
    yield
    world.network.latency = usual


async def switch(world):
    """Move the class to the leader with the same methods, and then edit them."""
    for host in _hosts(world):
        await _install(world, host, mode="switched")
    async with world.fault("switch"):
        await world.eventually(lambda: all(map(_has_switched, world.cluster.members)), "the switch")
    await edit_methods(world)


def _has_switched(host):
    """Until it has a snapshot from after the switch, a node needs the old methods to replay its log."""
    switched_at = host.raft._core.worker.system.raised_at(host.machine.name)
    return host.machine.cluster_level == 2 and index_of(host.raft.metrics().value.snapshot) >= switched_at


async def edit_methods(world):
    """Each node gets newer or older methods, and keeps its types."""
    for host in _hosts(world):
        await _install(world, host, body=_any_body(world))


async def edit_methods_over_bad_connections(world):
    await asyncio.gather(edit_methods(world), scenes.break_connections(world))


async def add_types(world):
    """The last node with the old types may be cut off for a while. It may then stop, but for no other reason."""
    last = world.random.choice(world.cluster.members)
    types = last.make_machine.types + 1
    for host in _hosts(world):
        if host is not last:
            await _install(world, host, types=types, body=_any_body(world))
    if world.random.random() < 0.7:
        return await _install(world, last, types=types, body=_any_body(world))
    async with world.fault("partition"):
        world.network.partition([last.name], names(others(world, last)))
        await world.sleep(0.5, 8)
        world.network.cuts.clear()
        await world.sleep(1, 3)
        failures, expected = world.history.failures, f"node {last.name} stopped: workshop/1 stores"
        failures[:] = [each for each in failures if not each.startswith(expected)]
        last.crash(may_have_stopped_with=LevelMismatch)
        await _install(world, last, types=types)
        await last.start()


async def add_types_and_go_back(world):
    hosts = world.random.sample(world.cluster.members, world.random.randint(1, 2))
    before = {host: host.make_machine for host in hosts}
    for host in hosts:
        await _install(world, host, types=before[host].types + 1, body=_any_body(world))
    async with world.fault("deploy"):  # the new leader hands back
        await scenes.transfer_leader(world, hosts[0])
        await world.sleep(1, 4)
    for host in hosts:
        await _install(world, host, **before[host]._asdict())


async def rebuild_with_one_release(world):
    """The founders of a cluster compare a switched class at its first level, so they need the same methods."""
    for host in world.cluster.hosts:
        host.make_machine = world.cluster.members[0].make_machine
    await rebuild(world)


async def busy_leader_falls(world):
    """The followers have orders that they do not know to be committed, and the leader has more that they lack."""
    leader = world.cluster.leader
    followers = names(others(world, leader))
    async with world.fault("partition"), _client_of(leader) as client, asyncio.TaskGroup() as group:
        await read_books(world.operator, client, 3)
        for sides in (followers, [leader.name]), ([leader.name], followers):
            world.network.cut(*sides)
            group.create_task(place(world.operator, client=client))
            await asyncio.sleep(0.1)
        await read_books(world.operator, client, 3)
        with _slow_network(world):
            await asyncio.gather(*[_keep_ordering(world, 4, host) for host in others(world, leader)])
        world.network.cuts.clear()


async def each_node_leads(world):
    for host in world.cluster.members:
        await scenes.transfer_leader(world, host)
        await _keep_ordering(world, 1, host)


async def sessions_retry_and_close(world):
    """A session loses the answer to an order, and then sends one while it closes. Other orders are behind both."""
    operator = world.operator

    async def lose_the_answer():
        await world.sleep(0.15, 0.3)
        for connection in world.network.connections_of(operator.name):
            connection.reset()
        await world.sleep(0.3, 0.6)
        await place(operator)

    async def place_soon(session):
        await world.sleep(0.05, 0.15)
        await asyncio.gather(place(operator, session), place(operator))

    async with world.fault("break_connections"):
        with _slow_network(world):
            for _ in range(2):
                session = (await insist(world, "open_session", lambda: operator.client.open_session(15))).result
                await place(operator, session)
                await asyncio.gather(place(operator, session, is_retried=True), lose_the_answer())
                await asyncio.gather(session.send_close(1), place_soon(session))  # close() would hold the order back
                await session.abandon()


async def overload(world):
    """Small calls have effects that exceed what may wait for a quorum, an entry's size, or that of an effect."""
    async with world.fault("overload"):
        operator = world.operator
        with _slow_network(world):
            await asyncio.gather(*[place(operator, padding=UNCOMMITTED_BYTES // 3) for _ in range(6)])
        for size, is_allowed in (MAX_EFFECT_BYTES, False), (world.plan.config.max_entry_bytes + 1, True):
            await place(operator, padding=size, effect_fits=is_allowed)
        await place(operator)


async def diverged_node_is_elected(world):
    """A follower's memory is damaged. Once that is known, it is the only node that can win an election."""
    leader = world.cluster.leader
    damaged, behind = world.random.sample(others(world, leader), 2)
    async with world.fault("divergence"):
        dict.__setitem__(dict.get(damaged.machine._state.root, "prices"), "unit", UNIT + 1)
        async with _client_of(damaged) as client, asyncio.timeout(60):
            while not isinstance((await read_books(world.operator, client, 1)).error, Diverged):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        world.network.partition([behind.name], names(others(world, behind)))
        await place(world.operator)
        leader.crash()
        world.network.cuts.clear()
        await asyncio.gather(*[_keep_ordering(world, 5, host) for host in (damaged, behind)])
        await leader.start()
    await replace_data(world, damaged)


async def close_the_books(world):
    """Let a node lead that knows all timers. When they have fired, read the whole books of each node."""
    operator, host = world.operator, max(world.cluster.members, key=lambda host: host.make_machine.body)
    world.set_busy(False)
    if host.make_machine.body != NEWEST_BODY:
        await _install(world, host, body=NEWEST_BODY)
    async with world.fault("transfer_leader"):
        await insist(world, "transfer_leader", lambda: operator.client.transfer_leader(host.name))
    for _ in range(SETTLING_SECONDS):
        call = await read_books(operator, operator.client, 1)
        await asyncio.sleep(1)
        if call.ok and not call.result[2]:
            break
    settled = max((order.position for order in call.result[0]), default=-1)
    for member in world.cluster.members:
        async with _client_of(member) as client:
            await read_books(operator, client, 10**6, settled_up_to=settled)
