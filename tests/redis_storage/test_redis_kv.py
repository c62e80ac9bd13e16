"""``redis-kv`` beyond the conformance kit: faults that only a separate server can cause."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError, StorageFull, StorageLocked, StoreLostWrites
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.plugins import load_plugins
from raftkit_core.testing.conformance.machine_case import (
    apply,
    batch_of,
    batches_of,
    capture,
    chunks_of,
    meta_at,
    stream,
)
from raftkit_core.types.keys import Grant, KeyRange, PutRecord, Range, Revoke
from raftkit_core.types.kv import Delete, Get, ListKeys, Put
from raftkit_redis.kv_machine import RedisKvStateMachine
from raftkit_redis.kv_session import VIEWS_MAX
from raftkit_redis.kv_view import CurrentRows, StateChanged


def make(store: Any, *options: str, node_id: str = "n1") -> RedisKvStateMachine:
    url = f"redis-kv{store.url(*options).removeprefix('redis')}"
    machine = load_plugins().state_machine(url, store.context(node_id))
    assert isinstance(machine, RedisKvStateMachine)
    return machine


@asynccontextmanager
async def opened(store: Any, *options: str) -> AsyncIterator[RedisKvStateMachine]:
    machine = make(store, *options)
    await machine.open(store.context())
    try:
        yield machine
    finally:
        await machine.close()


def keys_of(server: Any, store: Any) -> list[bytes]:
    found: list[bytes] = server.command("KEYS", f"{{{store.prefix}}}:kv:*")
    return sorted(key.removeprefix(f"{{{store.prefix}}}:kv:".encode()) for key in found)


def puts(count: int, value: bytes = b"v") -> list[Put]:
    return [Put(f"k{number:06}", value) for number in range(count)]


async def test_a_log_and_a_state_share_a_prefix(store: Any) -> None:
    async with store.opened() as log, opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        assert (await log.read_state()).last_log_id is None
        assert [item.key for item in await machine.query(ListKeys())] == ["k000000", "k000001", "k000002"]


@pytest.mark.slow
async def test_a_list_of_many_pages_is_consistent_and_leaves_no_keys_behind(store: Any, redis_server: Any) -> None:
    async with opened(store) as machine:
        for batch in batches_of(puts(6000), 2000):
            await apply(machine, batch)
        listing = asyncio.ensure_future(machine.query(ListKeys(limit=10_000)))
        index = 6001
        while not listing.done():
            await apply(machine, batch_of(index, [Put(f"k{number:06}", b"new") for number in range(0, 6000, 500)]))
            index += 12
        found = await listing
        assert len(found) == 6000
        revisions = {item.revision for item in found if int(item.key[1:]) % 500 == 0}
        assert max(revisions) - min(revisions) in (11, 5500), "all of one batch, or all of the first ones"
        await apply(machine, batch_of(index, puts(1)))
        assert keys_of(redis_server, store) == [b"data:0", b"keys:0", b"meta"]


async def test_a_list_is_cut_by_its_bytes_as_the_memory_machine_cuts_it(store: Any) -> None:
    memory = KvStateMachine()
    async with opened(store) as machine:
        for batch in batches_of(puts(40, b"x" * 32_000), 10):
            await apply(machine, batch)
            await apply(memory, batch)
        for max_bytes in (1, 64_013, 64_014, 64_015, 600_000, 1 << 40):
            query = ListKeys(max_bytes=max_bytes, limit=30)
            assert await machine.query(query) == memory.query(query), query


@pytest.mark.slow
async def test_reads_during_restores_find_the_old_state_or_the_new_one(store: Any) -> None:
    source = KvStateMachine()
    await apply(source, batch_of(1, puts(300, b"new")))
    taken = await chunks_of(source)
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(300, b"old")))
        restores = asyncio.ensure_future(_restore_often(machine, taken))
        while not restores.done():
            found = await machine.query(Get("k000007"))
            assert found is not None
            assert found.value in (b"old", b"new")
            assert len(await machine.query(ListKeys())) == 300
        await restores


async def _restore_often(machine: RedisKvStateMachine, taken: list[bytes]) -> None:
    for number in range(10):
        await machine.restore(meta_at(1000 + number), stream(taken))


async def test_a_restore_drops_the_old_generation_once_no_view_uses_it(store: Any, redis_server: Any) -> None:
    source = KvStateMachine()
    await apply(source, batch_of(1, puts(10)))
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(5)))
        view = machine.snapshot()
        await machine.restore(meta_at(100), stream(await chunks_of(source)))
        assert keys_of(redis_server, store) == [b"data:0", b"data:1", b"keys:0", b"keys:1", b"meta"]
        assert [chunk async for chunk in view]
        assert keys_of(redis_server, store) == [b"data:1", b"keys:1", b"meta"]


async def test_what_a_dead_process_left_is_removed_when_the_state_is_opened_again(
    store: Any, redis_server: Any
) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(50)))
        view = machine.snapshot()
        await apply(machine, batch_of(51, puts(50, b"new")))
        await machine._begin_load()
        await machine._load(1, [b"k", b"x" * 20])
        assert len(keys_of(redis_server, store)) > 5
        view._is_open = False  # as if the process were gone
    async with opened(store) as machine:
        assert keys_of(redis_server, store) == [b"data:0", b"keys:0", b"meta"]
        assert len(await machine.query(ListKeys())) == 50


async def test_a_fenced_holder_can_neither_write_nor_read(store: Any) -> None:
    async with opened(store) as old:
        await apply(old, batch_of(1, puts(3)))
        async with opened(store, "takeover=true") as new:
            with pytest.raises(StorageLocked):
                await apply(old, batch_of(4, puts(1, b"old")))
            with pytest.raises(StorageLocked):
                await old.query(Get("k000000"))
            await apply(new, batch_of(4, puts(1, b"new")))
            assert (await new.query(Get("k000000"))).value == b"new"


async def test_a_server_that_lost_its_data_stops_the_machine(store: Any, redis_server: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        for key in keys_of(redis_server, store):
            redis_server.command("DEL", f"{{{store.prefix}}}:kv:".encode() + key)
        for _ in range(2):
            with pytest.raises(StoreLostWrites):
                await apply(machine, batch_of(4, puts(1)))


async def test_cells_without_their_meta_hash_are_refused_untouched(store: Any, redis_server: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
    redis_server.command("DEL", f"{{{store.prefix}}}:kv:meta")
    with pytest.raises(StorageCorrupt) as refused:
        await make(store).open(store.context())
    assert refused.value.hint
    assert keys_of(redis_server, store) == [b"data:0", b"keys:0"]


async def test_a_damaged_cell_is_found_when_it_is_read(store: Any, redis_server: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        data = f"{{{store.prefix}}}:kv:data:0"
        blob = redis_server.command("HGET", data, "k000001")
        redis_server.command("HSET", data, "k000001", blob[:-1] + b"w")
        with pytest.raises(StorageCorrupt):
            await machine.query(Get("k000001"))
        with pytest.raises(StorageCorrupt):
            await machine.digest()


@pytest.mark.slow
async def test_a_broken_connection_between_batches_is_replaced(store: Any, redis_server: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        assert redis_server.kill_connections("raftkit:n1:kv") == 1
        assert redis_server.kill_connections("raftkit:n1:kv:read") == 1
        await apply(machine, batch_of(4, puts(3, b"new")))
        assert (await machine.query(Get("k000002"))).value == b"new"


async def test_a_batch_whose_response_was_lost_is_applied_once(store: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        link: Any = machine._connection._link  # type: ignore[union-attr]
        exchange = link.exchange

        async def lose_the_answer(commands: Any, timeout_s: float) -> Any:
            link.exchange = exchange
            await exchange(commands, timeout_s)
            await link.disconnect()
            raise ConnectionResetError("the answer was lost")

        link.exchange = lose_the_answer
        [result] = await apply(machine, batch_of(4, [Put("k000000", b"new", if_revision=1)]))
        assert result.previous_revision == 1
        assert (await machine.applied_state()).applied is not None


async def test_more_views_than_slots_are_refused_with_a_clear_error(store: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        views = [machine.snapshot() for _ in range(VIEWS_MAX)]
        with pytest.raises(StorageError, match="snapshots"):
            machine.snapshot()
        for view in views:
            await view.aclose()
        assert await machine.digest()


@pytest.mark.slow
async def test_at_the_memory_limit_it_opens_and_applies_batches_that_need_no_memory(
    start_redis: Any, store_at: Any
) -> None:
    server = start_redis()
    store = store_at(server)
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
    server.command("CONFIG", "SET", "maxmemory", "1")
    async with opened(store) as machine:
        await apply(machine, batch_of(4, [Delete("k000001")]))
        with pytest.raises(StorageFull):
            await apply(machine, batch_of(5, puts(1)))
    async with opened(store) as machine:
        assert [item.key for item in await machine.query(ListKeys())] == ["k000000", "k000002"]


LEASED = [Grant(5000), PutRecord("k000000", b"w", lease=4)]


async def test_level_3_raises_the_format_and_rewrites_no_row(store: Any, redis_server: Any) -> None:
    start = f"{{{store.prefix}}}:kv"
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(3)))
        rows = redis_server.command("HGETALL", f"{start}:data:0")
        for level, form in ((2, b"1"), (3, b"2")):
            machine.cluster_level = level
            await apply(machine, batch_of(10 + level, []))
            assert redis_server.command("HGET", f"{start}:meta", "format") == form
            assert redis_server.command("HGETALL", f"{start}:data:0") == rows
    redis_server.command("HSET", f"{start}:meta", "format", "3")
    with pytest.raises(IdentityError, match="has format 3, and this version reads up to 2"):
        await make(store).open(store.context())


async def test_only_a_completed_restore_of_level_3_rows_raises_the_format(store: Any, redis_server: Any) -> None:
    source = KvStateMachine()
    await apply(source, batch_of(1, puts(3)))
    plain, source.cluster_level = await chunks_of(source), 3
    await apply(source, batch_of(4, LEASED))
    async with opened(store) as machine:
        with pytest.raises(StorageCorrupt):
            await machine.restore(meta_at(9), stream(await chunks_of(source), StorageCorrupt("cut off")))
        for chunks, form in ((plain, b"1"), (await chunks_of(source), b"2")):
            await machine.restore(meta_at(9), stream(chunks))
            assert redis_server.command("HGET", f"{{{store.prefix}}}:kv:meta", "format") == form


async def test_a_lease_ends_at_the_memory_limit_and_leaves_no_row(start_redis: Any, store_at: Any) -> None:
    server = start_redis()
    store = store_at(server)
    async with opened(store) as machine:
        machine.cluster_level = 3
        await apply(machine, batch_of(1, [*puts(3), *LEASED]))
        server.command("CONFIG", "SET", "maxmemory", "1")
        await apply(machine, batch_of(6, [Revoke(4)]))
    assert sorted(server.command("HKEYS", f"{{{store.prefix}}}:kv:data:0")) == [b"k000001", b"k000002"]


async def test_a_leased_key_is_deleted_at_the_memory_limit(start_redis: Any, store_at: Any) -> None:
    """Such a deletion also rewrites the row of the lease."""
    server = start_redis()
    async with opened(store_at(server)) as machine:
        machine.cluster_level = 3
        await apply(machine, batch_of(1, [*puts(3), *LEASED]))
        server.command("CONFIG", "SET", "maxmemory", "1")
        await apply(machine, batch_of(6, [Delete("k000000")]))
        assert await machine.query(Get("k000000")) is None


@pytest.mark.slow
async def test_a_view_counts_the_keys_of_its_moment(store: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(1500)))
        view = machine.snapshot()
        changes = [*(Delete(put.key) for put in puts(1200)), *puts(1600)[1400:], Delete("absent")]
        await apply(machine, batch_of(1501, changes))
        assert [await view.count(keys) for keys in (KeyRange(), KeyRange(b"k000100", b"k001450"))] == [1500, 1350]
        await view.aclose()
        assert (await machine.query(Range(count_only=True))).count == 400


@pytest.mark.slow
async def test_a_short_query_gets_a_view_while_long_ones_wait_for_theirs(store: Any, monkeypatch: Any) -> None:
    async def changed(*_: Any) -> Any:
        raise StateChanged

    async def read_long(table: Any) -> None:
        for _ in range(100):
            await table.records(["a"])
        await may_end.wait()

    may_end = asyncio.Event()
    async with opened(store) as machine:
        await apply(machine, batch_of(1, [Put("a", b"1")]))
        monkeypatch.setattr(CurrentRows, "_ask", changed)  # as under constant writes
        long_ones = asyncio.gather(*(machine._read(read_long) for _ in range(VIEWS_MAX)))
        await asyncio.sleep(0)
        async with asyncio.timeout(30):
            assert (await machine.query(Range())).count == 1
        may_end.set()
        await long_ones


async def test_a_descending_page_reads_only_the_end_of_its_range(store: Any, monkeypatch: Any) -> None:
    async def page(rows: Any, *arguments: Any) -> Any:
        found = await read_page(rows, *arguments)
        read.extend(found.rows)
        return found

    read, read_page = [], CurrentRows.page
    monkeypatch.setattr(CurrentRows, "page", page)
    async with opened(store) as machine:
        await apply(machine, batch_of(1, [Put(f"k{number:03}", b"") for number in range(500)]))
        result = await machine.query(Range(KeyRange("k", "k400"), limit=2, descending=True))
        assert ([each.key for each in result.records], result.count, len(read)) == (["k399", "k398"], 400, 16)


@pytest.mark.slow
async def test_a_batch_that_is_sent_in_pieces_arrives_whole(store: Any) -> None:
    async with opened(store) as machine:
        await apply(machine, batch_of(1, [Put(f"k{number}", b"%d" % number * 700_000) for number in range(5)]))
        assert [each.value for each in await machine.query(ListKeys())] == [b"%d" % n * 700_000 for n in range(5)]


@pytest.mark.slow
async def test_a_batch_and_a_view_outlast_a_restart_of_the_server(start_redis: Any, store_at: Any) -> None:
    server = start_redis()
    async with opened(store_at(server)) as machine:
        await apply(machine, batch_of(1, [Put("k", b"old")]))
        before = await chunks_of(machine)
        view = machine.snapshot()
        server.kill()
        applying = asyncio.create_task(apply(machine, batch_of(2, [Put("k", b"new")])))
        await asyncio.wait([applying], timeout=0.1)
        server.start()
        await applying
        assert (await machine.query(Get("k"))).value == b"new"
        assert [chunk async for chunk in view] == before


@pytest.mark.slow
async def test_a_query_fails_if_the_server_stays_away(start_redis: Any, store_at: Any) -> None:
    server = start_redis()
    async with opened(store_at(server), "timeout_ms=1s") as machine:
        server.kill()
        with pytest.raises(StorageError, match="no connection"):
            await machine.query(Get("k"))


@pytest.mark.slow
async def test_many_records_are_restored_and_read_in_pages(store: Any, redis_server: Any) -> None:
    class Failing(dict):
        def items(self):
            yield from ((b"x%d" % number, b"") for number in range(1500))
            raise ZeroDivisionError

    empty = await chunks_of(KvStateMachine())
    async with opened(store) as machine:
        for count in (2500, 1000, 999):
            records = {b"%d" % number: b"%d" % count for number in range(count)}
            await machine.restore_all(meta_at(5), stream(empty), records)
            with pytest.raises(ZeroDivisionError):
                await machine.restore_all(meta_at(6), stream(empty), Failing())
            assert (await machine.applied_state()).records == records
            assert keys_of(redis_server, store) == [b"meta", b"records"]


async def test_an_abandoned_snapshot_does_not_harm_the_next_one(store):
    async with opened(store) as machine:
        await apply(machine, batch_of(1, puts(5, b"first")))
        await capture(machine)
        await apply(machine, batch_of(11, puts(5, b"second")))
        expected = b"".join(await chunks_of(machine))
        view = await capture(machine)
        for index in (21, 31):
            await apply(machine, batch_of(index, puts(5, b"later")))
        assert b"".join([chunk async for chunk in view]) == expected
