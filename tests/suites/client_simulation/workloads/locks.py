"""Locks, a semaphore and an election. The time within a block is recorded as a call ``hold``."""

import asyncio

import msgspec

from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Put, WriteResult


async def locks(user):
    client, random = user.client, user.random
    while True:
        await user.think(2)
        name, lock = random.choice(
            [("lock", client.lock("a"))] * 3 + [("semaphore", client.semaphore("b", 2)), ("elect", client.elect("c"))]
        )
        current = user.begin("acquire", lock=name)
        try:
            async with lock as held:
                user.end(current)
                current = user.begin("hold", lock=name, slot=held.slot, token=held.token)
                await _hold(user, current, held)
        except RaftError as error:
            current.error, current.returned = error, min(current.returned, user.now())


async def _hold(user, hold, held):
    try:
        await (user.think(3) if user.random.random() < 0.3 else asyncio.sleep(user.random.uniform(0, 3)))
        if user.world.plan.has_keys:
            entry = f"ledger/{user.unique()}"
            command = Put(entry, b"fenced")
            await user.call("write", _write(held, command), area="ledger/", command=command, entry=entry, hold=hold)
    finally:
        user.end(hold)


async def _write(held, command):
    return msgspec.convert(await held.write(command), WriteResult)
