"""The work and memory of a command, a query or a watch follow its result, not the data that it passes over."""

import asyncio
import tracemalloc
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest
from kv_applying import MIB, Applying, outcome, payload
from msgspec.structs import replace

from raftkit_core.errors import PreconditionFailed, TooManyKeys
from raftkit_core.kv import draft, queries
from raftkit_core.kv.apply import apply_commands
from raftkit_core.kv.codec import batch_length
from raftkit_core.kv.history import read_at
from raftkit_core.kv.queries import answer, read_range
from raftkit_core.kv.store import run_now
from raftkit_core.kv.watch import WAKE_WATCHERS, ChangeRing, KvWatch, RangeWatch
from raftkit_core.types.keys import (
    ALL_KEYS,
    Compare,
    DeleteRange,
    DeleteResult,
    Grant,
    If,
    IfResult,
    KeyRange,
    PutRecord,
    Range,
    RangeResult,
)
from raftkit_core.types.kv import CompareAndSet, Delete, Put, Transaction
from raftkit_core.util.profiling import profiled
from selftest.nodes.kv_model import KvModel, RandomCommands, read

pytestmark = pytest.mark.virtual_time

KEYS = [f"k{number:05}" for number in range(100)]
SIZE = 10_000
LIMIT = 10 * SIZE
"""Stands for the 16 MiB of a command, and of a store's answer."""


class Copying:
    """A reader that copies values, as a durable machine does, and counts the records that it reads."""

    def __init__(self, state):
        self.leases, self.lease_keys, self.count, self._state = state.leases, state.lease_keys, state.count, state
        self.records_read = 0

    async def records(self, keys):
        return self._copies(await self._state.records(keys[: LIMIT // SIZE]))

    async def scan(self, keys, limit):
        return self._copies(await self._state.scan(keys, min(limit, 2)))

    def _copies(self, records):
        self.records_read += len(records)
        return [each and replace(each, value=bytes(bytearray(each.value))) for each in records]


@pytest.fixture
def filled(monkeypatch):
    for module in ("draft", "ranges", "history"):
        monkeypatch.setattr(f"raftkit_core.kv.{module}.MAX_BYTES_AT_ONCE", LIMIT)
    monkeypatch.setattr("raftkit_core.kv.ranges._UNSORTED_BYTES", SIZE)
    apply = Applying(level=4)
    apply.fill(len(KEYS), b"v" * SIZE)
    return apply


def with_peak(coroutine):
    tracemalloc.start()
    try:
        return run_now(coroutine), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("command", "result", "most_read"),
    [
        (If([], [Range(key) for key in KEYS]), TooManyKeys, 20),
        (If([], [DeleteRange(key, previous=True) for key in KEYS]), TooManyKeys, 20),
        (If([], [PutRecord(key, b"", previous=True) for key in KEYS]), TooManyKeys, 20),
        (If([], [PutRecord(key, None) for key in KEYS]), TooManyKeys, 20),
        (If([], [Range(KEYS[-1])], [Range(key) for key in KEYS]), IfResult, 10),
        (If([Compare(KEYS[0], "version", "==", 0)], [Range(key) for key in KEYS], [Range(KEYS[-1])]), IfResult, 12),
        (If([Compare(key, "value", ">", b"vv") for key in KEYS], [Range(KEYS[50])]), IfResult, 200),
        (If([], [DeleteRange(KeyRange(key), limit=1) for key in KEYS]), IfResult, 250),
        (If([], [Delete(key) for key in KEYS]), IfResult, 100),
        (Transaction([CompareAndSet(key, b"", b"") for key in KEYS]), PreconditionFailed, 200),
        (DeleteRange(ALL_KEYS, previous=True), TooManyKeys, 12),
        (DeleteRange(ALL_KEYS, previous=True, limit=100), DeleteResult, 12),
    ],
)
def test_a_command_holds_no_more_values_than_its_limit(command, result, most_read, filled) -> None:
    reader = Copying(filled.machine._contents)
    update, peak = with_peak(apply_commands(reader, [filled.index + 1], [command], 4))
    assert type(update.results[0]) is result
    assert reader.records_read <= most_read
    assert peak < 4 * LIMIT
    assert outcome(update.results[0]) == outcome(filled(command)[0])


def test_values_that_an_entry_keeps_count_only_from_level_4(filled) -> None:
    command, reader = If([], [PutRecord(key, None) for key in KEYS]), Copying(filled.machine._contents)
    update = run_now(apply_commands(reader, [filled.index + 1], [command], 3))
    assert [after.value for _, after in update.records.values()] == [b"v" * SIZE] * len(KEYS)


def test_a_record_counts_with_its_value_also_where_a_store_has_dropped_it(filled) -> None:
    lease = filled(Grant(1000))[0].id
    filled(PutRecord(KEYS[70], None, lease), PutRecord(KEYS[71], None, lease))
    commands = [If([], [*map(Delete, KEYS[:20]), Range(KeyRange(KEYS[10], KEYS[20]))]), Delete(KEYS[70])]
    indexes = range(filled.index + 1, filled.index + 3)
    update = run_now(apply_commands(Copying(filled.machine._contents), indexes, commands, 4))
    assert list(map(outcome, update.results)) == list(map(outcome, filled(*commands)))
    assert type(update.results[0]) is TooManyKeys
    assert update.leases[lease].size_bytes == SIZE + len(KEYS[71])


def test_deletions_that_find_the_limit_used_up_read_little(monkeypatch) -> None:
    monkeypatch.setattr(draft, "MAX_KEYS_AT_ONCE", 10)
    apply, scanned = Applying(), []
    apply.fill(3000)
    scan = apply.machine._contents.scan
    apply.machine._contents.scan = lambda keys, limit: scanned.append(limit) or scan(keys, limit)
    apply(If([], [DeleteRange(ALL_KEYS, limit=3000)] * 100))
    assert sum(scanned) <= 100 * draft.FIRST_PAGE_KEYS


@pytest.mark.parametrize(
    ("command", "length"),
    [
        (PutRecord("k", b""), 100),
        (PutRecord("k", b"", previous=True), 32),
        (PutRecord("k", None), 16),
        (If([], [Range("k")] * 10), 3),
        (If([], [Range("k")] * 100), 1),
    ],
)
def test_a_batch_holds_few_stored_values(command, length) -> None:
    assert batch_length([payload(command)] * 100) == length


def test_a_command_with_many_ranges_begins_a_batch() -> None:
    assert batch_length([payload(Delete("k")), payload(If([], [Range()] * 5))]) == 1


@pytest.mark.parametrize("order", [{}, {"descending": True}, {"sort_by": "revision"}])
def test_a_list_of_names_holds_no_values(order, filled) -> None:
    result, peak = with_peak(answer(Copying(filled.machine._contents), Range(keys_only=True, **order), 1))
    assert len(result.records) == len(KEYS)
    assert peak < LIMIT


async def test_names_are_sorted_by_value_only_within_the_limit(filled) -> None:
    async def read_present(query):
        return await answer(reader, query, filled.index)

    filled(Put("other", b""))
    for read_names in (read_present, lambda query: read_at(filled.ring, query, filled.index - 1, read_present)):
        reader, query = Copying(filled.machine._contents), Range(KeyRange("k", "l"), keys_only=True, sort_by="value")
        with pytest.raises(TooManyKeys, match="by value"):
            await read_names(query)
        assert [each.key for each in (await read_names(replace(query, limit=9))).records] == KEYS[:9]


async def test_a_descending_page_reads_only_the_end_of_its_range() -> None:
    apply, scanned = Applying(), []
    apply.fill(5000)
    view = apply.machine._contents.view()

    async def scan(keys, limit):
        scanned.extend(page := await view.scan(keys, limit))
        return page

    reader = SimpleNamespace(scan=scan, count=view.count, start_of_last=view.start_of_last)
    result = await read_range(reader, Range(KeyRange("k", "k02050"), limit=50, descending=True), 1)
    assert result == RangeResult(1, tuple(sorted(scanned, key=lambda each: each.key)[:-51:-1]), 2050, True)
    assert (result.records[0].key, len(scanned)) == ("k02049", 80)


@pytest.mark.slow
async def test_descending_ranges_that_are_read_from_their_end_are_those_of_the_model(monkeypatch) -> None:
    monkeypatch.setattr(queries, "FIRST_KEYS", 1)
    monkeypatch.setattr(queries, "PAGE_KEYS", 2)
    model, apply = KvModel(), Applying(5)
    draw = RandomCommands(Random(1), model)
    for _ in range(400):
        apply(command := draw.command())
        model.apply(apply.index, command)
        query = replace(draw.range(), sort_by="key", descending=True)
        assert await read_range(apply.machine._contents.view(), query, 7) == read(model.records, query, 7)


@pytest.mark.parametrize("batches", [1, 6])
async def test_a_watcher_that_is_behind_takes_about_a_mebibyte_at_a_time(batches) -> None:
    apply = Applying()
    for _ in range(batches):
        apply(*[Put("k", bytes(MIB // 2))] * (6 // batches))
    watch, taken = RangeWatch(apply.ring, "k", 1), []
    while changes := await watch.take(timeout=1):
        assert len(changes) <= 2
        taken += changes
    assert [change.revision for change in taken] == [1, 2, 3, 4, 5, 6]


async def test_watchers_are_woken_in_steps() -> None:
    ring = ChangeRing()
    tasks = [asyncio.ensure_future(ring.changed()) for _ in range(2 * WAKE_WATCHERS + 1)]
    await asyncio.sleep(0)
    ring.wake()
    for done in (WAKE_WATCHERS, 2 * WAKE_WATCHERS, len(tasks)):
        await asyncio.sleep(0)
        assert sum(task.done() for task in tasks) == done


@pytest.mark.slow
async def test_an_event_costs_each_of_5000_watches_at_most_twice_what_it_costs_each_of_500() -> None:
    async def cost(watches):
        async def follow():
            async for _ in KvWatch(apply.ring):
                pass

        apply, calls = Applying(), count()
        tasks = [asyncio.ensure_future(follow()) for _ in range(watches)]
        await asyncio.sleep(1)
        with profiled(lambda *_: next(calls)):
            apply(Put("k", b""))
            await asyncio.sleep(1)
        apply.ring.close()
        await asyncio.gather(*tasks, return_exceptions=True)
        return next(calls) / watches

    assert await cost(5000) < 2 * await cost(500)
