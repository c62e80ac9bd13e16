"""Faults and quiet periods. A scene is a coroutine that takes the ``World``, and leaves the cluster healthy."""

import asyncio
from contextlib import asynccontextmanager


def victim(world):
    """Choose a member, more often the leader than each other one."""
    return world.random.choice([*world.cluster.members, world.cluster.leader or world.cluster.members[0]])


def others(world, host):
    return [each for each in world.cluster.members if each is not host]


def names(hosts_or_users):
    return [each.name for each in hosts_or_users]


async def crash(world):
    async with world.fault("crash"):
        host = victim(world)
        host.crash(power_loss=world.random.random() < 0.5)
        await world.sleep(0.1, 8)
        await host.start()


async def lose_quorum(world):
    async with world.fault("lose_quorum"):
        hosts = world.random.sample(world.cluster.members, world.random.choice([2, 3]))
        for host in hosts:
            host.crash(power_loss=world.random.random() < 0.5)
            await world.sleep(0, 0.5)
        await world.sleep(1, 15)
        for host in hosts:
            await host.start()
            await world.sleep(0, 2)


async def partition(world):
    """Cut a node off from the others, in one direction or both. Some users are on its side."""
    async with world.fault("partition"):
        for _ in range(world.random.randint(1, 2)):
            world.network.cuts.clear()
            host = victim(world)
            sides = [[host.name], names(others(world, host))]
            if world.random.random() < 0.5:
                for user in world.users:
                    world.random.choice(sides).append(user.name)
            world.random.shuffle(sides)
            world.random.choice([world.network.partition, world.network.partition, world.network.cut])(*sides)
            await world.sleep(0.5, 8)


async def cut_off_users(world):
    """Some users reach no node, or get no response from any, for long enough to lose sessions and leases."""
    async with world.fault("cut_off_users"):
        users = world.random.sample(world.users, len(world.users) // 2)
        world.random.choice([world.network.partition, world.network.cut])(names(world.cluster.hosts), names(users))
        await world.sleep(2, 20)


async def break_connections(world):
    """Reset connections, or drop them silently. The latency is high, so that many have a request under way."""
    async with world.fault("break_connections"):
        usual, world.network.latency = world.network.latency, (0.01, 0.1)
        for _ in range(world.random.randint(3, 15)):
            await world.sleep(0.05, 0.6)
            for connection in world.network.connections_of(victim(world).name):
                if world.random.random() < 0.5:
                    connection.reset() if world.random.random() < 0.8 else connection.drop()
        world.network.latency = usual


async def pause(world):
    async with world.fault("pause"):
        host = victim(world)
        world.loop.freeze(host.process)
        await world.sleep(0.3, 10)
        world.loop.thaw(host.process)


async def pause_users(world):
    async with world.fault("pause_users"):
        pauses = {user: user.begin("pause") for user in world.random.sample(world.users, len(world.users) // 2)}
        for user in pauses:
            world.loop.freeze(user.name)
        await world.sleep(2, 20)
        for user, call in pauses.items():
            world.loop.thaw(user.name)
            user.end(call)


async def hang_disk(world):
    async with world.fault("hang_disk"):
        host = victim(world)
        host.disk.hung = True
        await world.sleep(1, 8)
        host.disk.hung = False


async def hang_machine(world):
    async with world.fault("hang_machine"):
        host = victim(world)
        host.machine.is_working.clear()
        await world.sleep(2, 10)
        host.machine.is_working.set()


async def rolling_restart(world):
    for host in world.random.sample(world.cluster.members, world.random.choice([1, 3])):
        async with world.fault("graceful_stop"):
            await host.stop()
            await world.sleep(0.1, 3)
            await host.start()


async def transfer_leader(world, to=None):
    async with world.fault("transfer_leader"):
        operator = world.operator
        await operator.call("transfer_leader", operator.client.transfer_leader((to or victim(world)).name))


async def two_at_once(world):
    of_connections = world.random.choice([break_connections, cut_off_users])
    of_nodes = world.random.choice([crash, pause, hang_disk, rolling_restart])
    await asyncio.gather(of_connections(world), of_nodes(world))


@asynccontextmanager
async def quiet_users(world):
    world.set_busy(False)
    yield
    world.set_busy(True)


async def quiet(world):
    """Nobody writes for minutes. Early on, watches and waits must move away from the followers, without an election."""
    async with quiet_users(world):
        await world.sleep(18, 24)  # until the timers have fired, whose entries would wake a wait
        for host in others(world, world.cluster.leader):
            async with world.fault("graceful_stop"):
                await host.stop()
                await host.start()
        async with world.fault("reset"):
            for _ in range(4):
                await world.sleep(0.3, 1)
                for user in world.users:
                    for connection in world.network.connections_of(user.name):
                        connection.reset()
        await asyncio.sleep(world.plan.quiet_seconds)


async def deposed_leader_returns(world):
    """After a quiet period the leader is cut off with entries that nobody else gets. Later it leads again."""
    async with quiet_users(world):
        await asyncio.sleep(world.plan.quiet_seconds)
    first = world.cluster.leader
    async with world.fault("partition"):
        world.network.partition([first.name], names(others(world, first)))
        await world.sleep(4, 8)
    if world.random.random() < 0.3:
        async with world.fault("crash"):
            first.crash()
            await first.start()
    await transfer_leader(world, first)
