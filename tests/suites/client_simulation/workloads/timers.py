"""Timers, and waits for their effects and for the time. A call ``wait`` must end ``seconds`` after its ``cause``."""

import asyncio

from suites.client_simulation.machines import Workshop


async def alarms(user):
    workshop, random = Workshop(user.client), user.random
    while True:
        await user.think(1)
        name, seconds = user.unique(), random.choice([0.001, 0.5, 3, 10, 15])
        setting = await user.call("stamp", workshop.set_alarm(name, round(1000 * seconds)), alarm=name)
        if not setting.ok:
            continue
        if random.random() < 0.2:
            cancelling = await user.call("cancel_alarm", workshop.cancel_alarm(name))
            if cancelling.result is not False:
                await asyncio.sleep(min(seconds, 3))
                await user.call("rings", workshop.rings(name), cancelling=cancelling)
                continue
        await _wait(user, workshop.rings, name, setting, seconds)
        await user.call("rings", workshop.rings(name), cancelling=None)


async def deadlines(user):
    """Wait with a query that reads the time."""
    while True:
        await user.think(4)
        await _wait_for_the_time(user, user.random.uniform(0.1, 3))


async def deadlines_while_quiet(user):
    """Be the only one who needs the time."""
    while True:
        await user.world.is_quiet.wait()
        await _wait_for_the_time(user, 35)
        await user.world.is_busy.wait()


async def _wait_for_the_time(user, seconds):
    workshop = Workshop(user.client)
    if (stamp := await user.call("stamp", workshop.stamp())).ok:
        await _wait(user, workshop.has_passed, stamp.result + round(1000 * seconds), stamp, seconds)


async def _wait(user, query, argument, cause, seconds):
    """Wait until ``query(argument)`` is true, for as long as the cluster must know of ``cause``."""
    history = user.world.history
    while history.is_kept(cause, len(history.clusters) - 1):
        waiting = query(argument).until(timeout=2 * seconds + 20)
        if (await user.call("wait", waiting, cause=cause, seconds=seconds)).ok:
            return
        await asyncio.sleep(0.5)
