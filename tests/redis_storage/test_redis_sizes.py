"""``redis-kv`` counts its bytes exactly, even while it catches up on a store that an earlier release has written."""

import asyncio
import random

import pytest
from waiting import eventually

from raftkit_core.testing.conformance.machine_case import apply, batch_of, chunks_of, meta_at, stream
from raftkit_core.types.keys import RECORDS_LEVEL, DeleteRange, Grant, KeyRange, PutRecord, Revoke
from raftkit_core.types.kv import Delete, Put
from raftkit_redis import kv_machine
from redis_storage.test_redis_kv import opened, puts

pytestmark = pytest.mark.slow

KEYS = [first + second for first in "aBé[(+-\0" for second in ("", "A", "b", "\0", "]", "ü")]


def stored_bytes(server, store):
    names = server.command("KEYS", f"{{{store.prefix}}}:kv:data:*")
    return sum(len(key) + len(cell) + 32 for name in names for key, cell in server.command("HGETALL", name).items())


def write_as_an_earlier_release(server, store):
    meta = f"{{{store.prefix}}}:kv:meta"
    server.command("HSET", meta, "sized_at", server.command("HINCRBY", meta, "seq", 1), "bytes", 7)


def some_commands(draw, index):
    """The first one grants a lease, whose id is ``index``."""
    commands = [Grant(60_000)]
    for key in draw.choices(KEYS, k=8):
        value = bytes(draw.choice([0, 1, 300, 70_000]))
        commands.append(draw.choice([Put(key, value), PutRecord(key, value, lease=index), Delete(key)]))
    return [*commands, draw.choice([Revoke(index), Revoke(index - 10), DeleteRange(KeyRange.of_prefix(key))])]


@pytest.mark.parametrize("seed", range(3))
async def test_every_change_is_counted_once_during_and_after_a_recount(store, redis_server, monkeypatch, seed):
    draw, indexes = random.Random(seed), iter(range(101, 10_000, 10))
    monkeypatch.setattr(kv_machine, "_COUNT_ROWS", 2)
    async with opened(store) as machine:
        assert await machine.measure_state_bytes() == 0
        await apply(machine, batch_of(1, [Put(key, b"v") for key in KEYS]))
    write_as_an_earlier_release(redis_server, store)
    sizes = []
    async with opened(store) as machine:
        machine.cluster_level = RECORDS_LEVEL
        while len(sizes) - sizes.count(None) < 10:
            await apply(machine, batch_of(index := next(indexes), some_commands(draw, index)))
            sizes.append(await machine.measure_state_bytes())
            assert sizes[-1] in (None, stored_bytes(redis_server, store))
        assert sizes.count(None) > 3
        assert redis_server.command("ZLEXCOUNT", f"{{{store.prefix}}}:kv:keys:0", b"[\xffK", b"(\xffL"), "leased keys"
        assert sizes[-1] >= sum(map(len, await chunks_of(machine)))


async def test_a_start_does_not_wait_for_the_count_and_the_next_one_continues_it(store, redis_server, monkeypatch):
    monkeypatch.setattr(kv_machine, "_COUNT_ROWS", 100)
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(1000)))
    write_as_an_earlier_release(redis_server, store)
    sizes = []
    for _ in range(11):
        async with opened(store) as machine:
            sizes.append(await machine.measure_state_bytes())
    assert (sizes[0], sizes[-1]) == (None, stored_bytes(redis_server, store))


async def test_a_restore_replaces_the_count_even_one_that_is_not_finished(store, redis_server, monkeypatch):
    monkeypatch.setattr(kv_machine, "_COUNT_ROWS", 1)
    monkeypatch.setattr(kv_machine, "LOAD_BYTES", 1)
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(50, bytes(5000))))
        chunks, size = await chunks_of(machine), await machine.measure_state_bytes()
        await apply(machine, batch_of(100, puts(1000)))
    write_as_an_earlier_release(redis_server, store)
    async with opened(store) as machine:
        await machine.restore_all(meta_at(2000), stream(chunks), {})
        assert await machine.measure_state_bytes() == size == stored_bytes(redis_server, store)


async def test_the_count_goes_on_at_the_memory_limit_and_after_a_restart_of_redis(start_redis, store_at, monkeypatch):
    monkeypatch.setattr(kv_machine, "_COUNT_ROWS", 5)
    store = store_at(server := start_redis())
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(500)))
    write_as_an_earlier_release(server, store)
    async with opened(store) as machine:
        server.stop()
        await asyncio.to_thread(server.start)
        server.command("CONFIG", "SET", "maxmemory", "1")
        await eventually(machine._counting.done)
        assert await machine.measure_state_bytes() == stored_bytes(server, store)


async def test_a_close_waits_for_the_end_of_the_count(store, redis_server, monkeypatch):
    events = []

    async def count(machine):
        events.append("began")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.2)
            events.append("ended")

    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(10)))
    write_as_an_earlier_release(redis_server, store)
    monkeypatch.setattr(kv_machine, "_COUNT_ROWS", 1)
    monkeypatch.setattr(kv_machine.RedisKvStateMachine, "_count_bytes", count)
    async with opened(store):
        await eventually(lambda: events)
    assert events == ["began", "ended"]
