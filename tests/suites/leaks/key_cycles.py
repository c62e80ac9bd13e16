"""Keys, leases, sessions, locks and watches."""

import asyncio

from worlds import LARGE, WORLDS, abandon, cancel_after, cycle, failing

from raftkit_core.types.keys import KeyRange, Range
from raftkit_core.types.kv import Delete, Put


@cycle()
async def keys(world, number):
    kv, key = world.connection, f"key/{number}"
    await kv.kv_put(key, LARGE)
    await kv.kv_get(key)
    await kv.kv_list(key)
    await kv.kv_range(key)
    await kv.kv_transaction([Delete(key)])
    await kv.kv_increment(f"count/{number}", ttl=0.1)


@cycle()
async def leases(world, number):
    kv = world.connection
    lease = await kv.lease_grant(3600 if number % 2 else 30)
    await kv.kv_put(f"leased/{number}", b"", lease=lease)
    await kv.lease_keep_alive(lease)
    await kv.lease_revoke(lease)
    await failing(kv.lease_keep_alive(lease))


@cycle()
async def refused_writes(world, number):
    kv, key = world.connection, f"absent/{number}"
    await failing(kv.kv_put(key, LARGE, if_revision=7))
    await failing(kv.kv_cas(key, b"other", LARGE))
    await failing(kv.kv_put(key, LARGE, lease=9000 + number))


@cycle()
async def sessions(world, number):
    async with world.connection.open_session(3600) as session:
        await session.write(Put("key", LARGE))
        await failing(session.write(Put("key", LARGE, if_revision=1)))
    left = await world.connection.open_session(1)
    await left.write(Delete("key"))
    await left.abandon()


async def pass_through(lock):
    async with lock:
        await asyncio.sleep(0)


@cycle()
async def locks(world, number):
    kv, name = world.connection, f"lock/{number}"
    async with kv.lock(name), kv.semaphore(f"slots/{number}", 2), kv.register(f"workers/{number}", b"me"):
        await failing(asyncio.create_task(pass_through(kv.lock(name, wait=0.01))))
        await cancel_after(number % 20, pass_through(kv.lock(name)))
        await kv.members(f"workers/{number}")


@cycle()
async def cancelled_calls(world, number):
    kv = world.connection
    calls = kv.kv_put("key", LARGE), kv.kv_put("key", LARGE * 6), kv.kv_get("key"), kv.kv_list(""), kv.lease_list()
    for call in *calls, kv.kv_range(Range(KeyRange.of_prefix("k"))), kv.status():
        await cancel_after(1 + number % 12, call)
    await kv.kv_delete("key")


@cycle()
async def timeouts(world, number):
    kv, seconds = world.connection, (1 + number % 6) / 2000
    await failing(kv.kv_put("key", LARGE, timeout=seconds))
    await failing(kv.kv_get("key", timeout=seconds))
    await failing(kv.kv_list("", timeout=seconds))
    await kv.kv_delete("key")


@cycle(*WORLDS)
async def abandoned_watches(world, number):
    kv = world.connection
    await abandon(kv.watch(f"key/{number}"), 0.03)
    await abandon(kv.watch("shared"), 0.03)
    await anext(members := kv.watch_members(f"workers/{number}"))
    await abandon(members, 0.02)
    await failing(world.nodes["n1"].wait(0.01).applied_index(10**9 + number))
