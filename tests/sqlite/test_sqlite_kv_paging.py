"""``sqlite-kv`` reads no more than a query needs, also while keys come and go."""

from contextlib import asynccontextmanager
from random import Random

import pytest

from raftkit_core.clock import SystemClock
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing.conformance.machine_case import apply, batch_of, meta_at
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.keys import KeyRange, Range
from raftkit_core.types.kv import Delete, Put
from raftkit_sqlite import SqliteKvStateMachine, kv_counts, kv_rows, kv_views


@asynccontextmanager
async def opened(tmp_path):
    made = SqliteKvStateMachine(tmp_path / "kv.db")
    await made.open(AdapterContext("n1", clock=SystemClock()))
    try:
        yield made
    finally:
        await made.close()


def rest_of(keys, page, descending):
    return KeyRange(keys.start, page.records[-1].key) if descending else keys.after(page.records[-1].key)


@pytest.mark.slow
@pytest.mark.parametrize("descending", [False, True])
async def test_paging_through_ten_times_the_keys_is_ten_times_the_work(descending, tmp_path, monkeypatch) -> None:
    work, take = [], kv_views.Readers.take

    def counting(readers):
        connection = take(readers)
        connection.set_progress_handler(lambda: work.append(None), 100)  # instructions of SQLite's virtual machine
        return connection

    monkeypatch.setattr(kv_views.Readers, "take", counting)
    monkeypatch.setattr(kv_views, "_COUNT_ROWS", 500)
    monkeypatch.setattr(kv_counts, "MIN_COUNT", 1)
    async with opened(tmp_path) as machine:
        await apply(machine, batch_of(1, [Put(f"k{number:04}", b"") for number in range(5000)]))
        index, totals = 5000, []
        for count in (500, 5000):
            keys, page = KeyRange("k", f"k{count:04}"), None
            while page is None or page.more:
                page = await machine.query(Range(keys, limit=100, descending=descending))
                keys, index = rest_of(keys, page, descending), index + 1
                await apply(machine, batch_of(index, [Put(f"other{index}", b"")]))
            totals.append(len(work))
            work.clear()
        assert totals[1] < 15 * totals[0]


@pytest.mark.slow
@pytest.mark.parametrize("changes_bytes", [500, 10**6])
async def test_remembered_counts_follow_writes_and_restores(changes_bytes, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(kv_counts, "CHANGES_BYTES", changes_bytes)
    monkeypatch.setattr(kv_views, "_COUNT_ROWS", 7)
    random, memory, index = Random(1), KvStateMachine(), 1
    monkeypatch.setattr(kv_counts, "MIN_COUNT", 1)
    async with opened(tmp_path) as machine:
        for number in range(60):
            keys = [f"k{random.randrange(100):02}" for _ in range(random.choice((1, 3, 20)))]
            commands = [random.choice((Put(key, b""), Put(key, b""), Delete(key))) for key in keys]
            await apply(memory, batch_of(index, commands))
            if number % 20 == 19:
                await machine.restore(meta_at(index + len(commands) - 1), memory.snapshot())
            else:
                await apply(machine, batch_of(index, commands))
            index += len(commands)
            for span in (KeyRange(f"k{number:02}"), KeyRange("k", f"k{99 - number}"), KeyRange(*sorted(keys * 2)[:2])):
                query = Range(span, limit=2, descending=span.end is not None)
                assert await machine.query(query) == memory.query(query)


async def test_a_count_lets_other_reads_into_the_thread(tmp_path, monkeypatch) -> None:
    counted, count_rows = [], kv_rows.Rows.count_rows

    async def noting(rows, span):
        counted.append(await count_rows(rows, span))
        return counted[-1]

    monkeypatch.setattr(kv_views, "_COUNT_ROWS", 100)
    monkeypatch.setattr(kv_rows.Rows, "count_rows", noting)
    async with opened(tmp_path) as machine:
        await apply(machine, batch_of(1, [Put(f"k{number}", b"") for number in range(1050)]))
        assert (await machine.query(Range(count_only=True))).count == 1050
        assert counted == [50]


async def test_a_read_of_keys_stops_at_the_value_that_reaches_its_limit(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(kv_rows, "CELLS_BYTES", 250_000)
    keys = [f"k{number}" for number in range(10)]
    async with opened(tmp_path) as machine:
        await apply(machine, batch_of(1, [Put(key, bytes(100_000)) for key in keys]))
        view = machine.snapshot()
        assert [each and each.key for each in await view.records(["none", *keys[::-1]])] == [None, "k9", "k8", "k7"]
        await view.aclose()
