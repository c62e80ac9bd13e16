"""Requests at each limit that the manual states, and just beyond it. They are recorded with ``is_allowed``."""

from raftkit_core.types.keys import Compare, DeleteRange, DeleteResult, Grant, If, KeyRange, Lease, PutRecord, Revoke
from raftkit_core.types.kv import Put, Transaction
from suites.client_simulation.machines import Workshop
from suites.client_simulation.workloads.keys import write

MIB = 1024 * 1024
ENVELOPE_BYTES = 100
"""Room in an entry for the key and the framing."""


async def key_limits(user):
    """Try the cheap limits again and again, and the plan's expensive one once."""
    cases = [_single_commands, _time_to_live, _hundreds_of_changes]
    expensive = user.world.plan.expensive_limit
    while True:
        for case in user.random.sample(cases, len(cases)) + ([expensive] if expensive else []):
            await user.think(8)
            prefix = f"bulk/{user.unique()}/"
            await case(user, prefix)
            clearing = DeleteRange(KeyRange.of_prefix("bulk/"), limit=10_000)
            while not (call := await write(user, "bulk/", clearing)).ok or call.result.more:
                await user.think(1)
        expensive = None


async def _single_commands(user, prefix):
    def puts(count, start=0):
        return [Put(f"{prefix}{number}", b"x") for number in range(start, start + count)]

    def nested(depth):
        return If(then=[nested(depth - 1)] if depth > 1 else puts(1))

    def compares(count):
        return [Compare(prefix, "version", "==", 0)] * count

    def total(count):
        return If(then=[If(compares(127))] * 7 + [If(compares(count - 7 * 128 - 1))], otherwise=[])

    cases = {
        "key": (Put(prefix.ljust(4096, "x"), b""), Put(prefix.ljust(4097, "x"), b"")),
        "entry": (Put(prefix, bytes(MIB - ENVELOPE_BYTES)), Put(prefix, bytes(MIB))),
        "transaction": (Transaction(puts(128)), Transaction(puts(129))),
        "list of an If": (If(then=puts(128)), If(then=puts(129))),
        "depth of an If": (nested(16), nested(17)),
        "whole If": (total(1024), If(compares(1), total(1024).then)),
    }
    for limit in user.random.sample(sorted(cases), 3):
        for command, is_allowed in zip(cases[limit], (True, False), strict=True):
            await write(user, "bulk/", command, limit=limit, is_allowed=is_allowed)


async def _time_to_live(user, prefix):
    for ttl_ms, is_allowed in (99, False), (100, True), (9 * 10**12, True), (9 * 10**12 + 1, False):
        await user.call("grant", user.client.execute(Grant(ttl_ms), Lease), limit="time to live", is_allowed=is_allowed)


async def _hundreds_of_changes(user, prefix):
    await _fill(user, prefix, user.random.randint(129, 300))


async def keys_of_a_deletion(user, prefix):
    """The same transaction also puts as many keys as it can, which makes the largest revision that there is."""
    if await _fill(user, prefix, 10_001):
        puts = [Put(f"{prefix[:-1]}+{number}", b"") for number in range(1024 - 1 - 8)]
        lists = [If(then=puts[start : start + 128]) for start in range(0, len(puts), 128)]
        await _delete(user, prefix, "keys of a deletion", *lists)


async def bytes_of_a_deletion(user, prefix):
    """Sixteen of these keys have just under 16 MiB."""
    puts = [Put(f"{prefix}{number}", bytes(MIB - ENVELOPE_BYTES)) for number in range(17)]
    if _are_all_done([await write(user, "bulk/", put) for put in puts]):
        await _delete(user, prefix, "bytes of a deletion")


async def keys_of_a_lease(user, prefix):
    grant = await user.call("grant", user.client.execute(Grant(600_000), Lease))
    if grant.ok and await _fill(user, prefix, 10_000, grant.result.id):
        await write(user, "bulk/", PutRecord(prefix, b"", grant.result.id), limit="keys of a lease", is_allowed=False)
        revoking = user.client.execute(Revoke(grant.result.id), DeleteResult)
        await user.call("revoke", revoking, uses=grant)


async def _fill(user, prefix, count, lease=0):
    """Put ``count`` keys, 875 in a revision. Returns whether one cluster has acknowledged all of them."""
    puts = [PutRecord(f"{prefix}{number}", b"", lease) for number in range(count)]
    lists = [If(then=puts[start : start + 125]) for start in range(0, count, 125)]
    commands = [If(then=lists[start : start + 7]) for start in range(0, len(lists), 7)]
    return _are_all_done([await write(user, "bulk/", command) for command in commands])


def _are_all_done(calls):
    return all(call.ok and call.cluster == calls[0].cluster for call in calls)


async def _delete(user, prefix, limit, *beside):
    """Delete one key too many, and then all but that one."""
    keys, cluster = KeyRange.of_prefix(prefix), len(user.world.history.clusters) - 1
    refused = await write(user, "bulk/", DeleteRange(keys))
    if refused.cluster == cluster:
        refused.limit, refused.is_allowed = limit, False
    deletion = DeleteRange(keys.after(f"{prefix}0"))
    await write(user, "bulk/", If(then=[deletion, *beside]) if beside else deletion, limit=limit, is_allowed=True)


async def lock_limits(user):
    async def elect(name_characters, value_bytes):
        async with user.client.elect("x" * (name_characters - len("elect/")), bytes(value_bytes), wait=5):
            pass

    while True:
        for sizes, is_allowed in ((512, 1024), True), ((513, 1024), False), ((512, 1025), False):
            await user.call("elect", elect(*sizes), limit="name and value of a lock", is_allowed=is_allowed)
        await user.think(100)


async def timer_limits(user):
    workshop, century_ms = Workshop(user.client), 100 * 365 * 86_400_000
    cases = [
        ("delay", century_ms, 0, True),
        ("delay", 2 * century_ms, 0, False),
        ("timer", 1, 64 * 1024 - ENVELOPE_BYTES, True),
        ("timer", 1, 64 * 1024, False),
    ]
    while True:
        for limit, ms, size, is_allowed in cases:
            await user.think(10)
            name = user.unique()
            await user.call("stamp", workshop.set_alarm(name, ms, bytes(size)), limit=limit, is_allowed=is_allowed)
            while not (await user.call("cancel_alarm", workshop.cancel_alarm(name))).ok:
                await user.think(1)
