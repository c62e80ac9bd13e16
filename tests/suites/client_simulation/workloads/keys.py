"""Puts, gets, ranges and transactions. Each workload has an *area*, a prefix under which all its keys are."""

from functools import partial

from raftkit_core.types.keys import (
    DeleteRange,
    DeleteResult,
    Grant,
    If,
    IfResult,
    Increment,
    IncrementResult,
    KeyRange,
    PutRecord,
    PutResult,
    Range,
    Revoke,
)
from raftkit_core.types.kv import CompareAndSet, Delete, Put, Transaction, WriteResult
from selftest.nodes.kv_model import KvModel, RandomCommands

AREAS = ("register/", "k", "ledger/", "lease/", "bulk/")
RESULT_TYPES = {
    Increment: IncrementResult,
    PutRecord: PutResult,
    DeleteRange: DeleteResult,
    If: IfResult,
    Transaction: tuple[WriteResult, ...],
}
SESSION_TIMEOUT = 10
CONSISTENCIES = ("linearizable", "linearizable", "lease", "stale")


async def write(user, area, command, session=None, **details):
    execute = partial(session.execute, timeout=SESSION_TIMEOUT) if session else user.client.execute
    writing = execute(command, RESULT_TYPES.get(type(command), WriteResult))
    return await user.call("write", writing, area=area, command=command, **details)


async def read(user, area, query, consistency="linearizable", revision=None):
    reading = user.client.kv_range(query, consistency=consistency, revision=revision)
    return await user.call("range", reading, area=area, query=query, consistency=consistency, revision=revision)


async def registers(user):
    """Read and change a few keys that other users change too. Each cluster has keys of its own."""
    random, seen = user.random, {}
    while True:
        await user.think(2)
        cluster = len(user.world.history.clusters) - 1
        key, value = f"register/{cluster}/{random.randrange(3)}", user.unique().encode()
        if random.random() < 0.5:
            consistency = random.choice(CONSISTENCIES)
            reading = user.client.kv_get(key, consistency=consistency)
            found = (await user.call("get", reading, register=(cluster, key), consistency=consistency)).result
            seen[key] = found and found.value
        else:
            commands = [Put(key, value), Put(key, value), CompareAndSet(key, seen.get(key), value), Delete(key)]
            await write(user, "register/", random.choice(commands), register=(cluster, key))


async def pages(user):
    """Read some pages of an area at the revision of the first, while other users change it."""
    while True:
        await user.think(5)
        area = user.random.choice(["register/", "k", "lease/"])
        keys, consistency = KeyRange.of_prefix(area), user.random.choice(CONSISTENCIES)
        page = first = await read(user, area, Range(keys, limit=2))
        while page.ok and page.result.more:
            await user.think(2)
            rest = Range(keys.after(page.result.records[-1].key), limit=2)
            page = await read(user, area, rest, consistency, first.result.revision)


class _CommandsWithoutLeases(RandomCommands):
    def command(self):
        while isinstance(command := super().command(), Grant | Revoke) or getattr(command, "ttl_ms", 0):
            pass
        return command

    def _lease(self):
        return 0


async def transactions(user):
    """Send random transactions, deletions of ranges, and reads with all options."""
    known = KvModel()
    commands = _CommandsWithoutLeases(user.random, known)
    while True:
        await user.think(2)
        if user.random.random() < 0.7:
            await write(user, "k", commands.command())
        elif (call := await read(user, "k", commands.range(), user.random.choice(CONSISTENCIES))).ok:
            known.records.update((record.key, record) for record in call.result.records)
