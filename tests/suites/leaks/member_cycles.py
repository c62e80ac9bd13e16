"""Leaders change, snapshots are installed, and members come and go."""

import asyncio

from class_cycles import Office
from waiting import eventually
from worlds import FOUNDERS, LARGE, WAIT_SECONDS, cycle, failing

from raftkit_core.errors import RaftError
from raftkit_core.types.autopilot import AutopilotPolicy
from raftkit_core.types.kv import Put

STATE_VALUES = 40
INSTALL_GARBAGE_BYTES = STATE_VALUES * len(LARGE) / 2
"""An install that leaves the former state behind exceeds this."""


async def lead_with(world, name):
    """A leader refuses a transfer until it has heard from its followers."""

    async def has_transferred():
        await world.connection.admin.transfer_leader(name)
        return (await world.leader()).id == name

    await eventually(has_transferred, ignoring=RaftError)


@cycle()
async def transfers(world, number):
    await lead_with(world, (await world.follower()).id)
    await world.connection.kv_put("key", b"", ttl=0.1)


@cycle(machine=Office)
async def class_transfers(world, number):
    await lead_with(world, (await world.follower()).id)
    await Office(world.connection).note(number, b"")


@cycle("memory")
async def elections(world, number):
    leader = await world.leader()
    world.hub.isolate(leader.id)
    await failing(leader.kv_put("lost", LARGE, timeout=8))
    world.hub.heal()
    await asyncio.sleep(4)


async def leave_behind(world, write):
    """Return a follower that needs a snapshot, and the index of that."""
    leader, follower = await world.leader(), await world.follower()
    world.hub.isolate(follower.id, silent=False)
    await write(leader)
    return follower, await world.compact(leader)


async def catch_up(world, follower, index):
    world.hub.heal()
    await follower.wait(WAIT_SECONDS).applied_index_at_least(index)
    assert follower.metrics().value.snapshot.index >= index


def put_keys(number):
    return lambda leader: leader.write_many([Put(f"key/{key}", LARGE) for key in range(1 if number else STATE_VALUES)])


@cycle("memory", most_garbage_bytes=INSTALL_GARBAGE_BYTES)
async def installs(world, number):
    await catch_up(world, *await leave_behind(world, put_keys(number)))


@cycle("memory", machine=Office, most_garbage_bytes=INSTALL_GARBAGE_BYTES)
async def class_installs(world, number):
    async def fill(leader):
        for page in range(1 if number else STATE_VALUES):
            await Office(leader).cache.set(f"page/{page}", LARGE, 1e6)

    await catch_up(world, *await leave_behind(world, fill))


@cycle("memory")
async def interrupted_installs(world, number):
    follower, index = await leave_behind(world, put_keys(number))
    leader = await world.leader()
    world.hub.latency = 0.01
    world.hub.heal()
    for _ in range(2000):
        await asyncio.sleep(0.004)
        if leader._core.engine.progress[follower.id].state.name == "SNAPSHOT":
            break
    await asyncio.sleep(number % 9 / 100)
    world.hub.isolate(follower.id, silent=bool(number % 2))
    await asyncio.sleep(15)
    world.hub.latency = 0
    await catch_up(world, follower, index)


@cycle()
async def new_members(world, number):
    """Every second one also leads for a while."""
    admin, name = world.connection.admin, f"guest{number}"
    await world.start(name)
    await admin.add_learner(name, world.address(name))
    if number % 2:
        await admin.change_membership([*FOUNDERS, name])
        await lead_with(world, name)
        await world.nodes["n3"].kv_put("key", b"")
        await lead_with(world, "n1")
        await admin.change_membership(FOUNDERS, retain=True)
    await world.connection.survey()
    await admin.remove_nodes([name])
    await world.stop(name)
    world.erase(name)


@cycle("memory")
async def joining_members(world, number):
    if not number:
        policy = AutopilotPolicy(voters=3, admit=("*",), forget_after_ms=20_000, replace_after_ms=10_000)
        await world.connection.set_autopilot(policy)
    name = f"guest{number}"
    await world.start(name, join=[world.address("n1").peer], tags={"vote": "never"} if number % 2 else {})
    await asyncio.sleep(8)
    await (world.stop if number % 4 < 2 else world.cluster.kill)(name)
    world.erase(name)
    await asyncio.sleep(8)


@cycle()
async def restarts(world, number):
    await lead_with(world, "n1")
    await world.stop("n3")
    await world.connection.kv_put("key", b"")
    await asyncio.sleep(type(world).pause_seconds / 8)
    await world.start("n3")
    await asyncio.sleep(type(world).pause_seconds / 8)


@cycle()
async def absent_member(world, number):
    if not number:
        await world.start("absent")
        await world.connection.admin.add_learner("absent", world.address("absent"))
        await world.stop("absent")
    await asyncio.sleep(type(world).pause_seconds / 4)


@cycle("memory")
async def idle(world, number):
    await asyncio.sleep(30)
