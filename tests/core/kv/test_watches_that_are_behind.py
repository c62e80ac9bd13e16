"""A watch that resumes gets exactly the changes that it has missed, and pays only for those."""

import asyncio
from itertools import count
from random import Random

import pytest
from kv_applying import Applying
from seeding import seeds

from raftkit_core.errors import Compacted
from raftkit_core.kv import watch as watching
from raftkit_core.kv.key_index import INSERTED_CHANGES, KeyIndex
from raftkit_core.kv.ranges import text_bounds
from raftkit_core.kv.watch import ChangeRing, KvWatch, RangeWatch, has_large_revision, take_at_most
from raftkit_core.requests import watch_resume
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.keys import DeleteRange, KeyRange
from raftkit_core.types.kv import Put, Transaction
from raftkit_core.util.profiling import profiled
from selftest.nodes.kv_model import KvModel, RandomCommands

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.slow
async def test_readers_at_any_distance_get_the_changes_of_a_full_scan(seed, monkeypatch):
    random = Random(seed)
    for name, choices in {
        "DECODED_BATCHES": (1, 4),
        "DENSE_CHANGES": (1, 8),
        "INDEX_REVISIONS": (4, 16, 1024),
        "SCAN_ENTRIES": (8, 40, 1024),
    }.items():
        monkeypatch.setattr(watching, name, random.choice(choices))
    apply, draw = Applying(), RandomCommands(random, KvModel())
    every_change, watches, compared = [], [], 0
    ring = apply.ring = ChangeRing(max_entries=random.choice((100, 1000)))
    for _ in range(150):
        apply(*(draw.command() for _ in range(random.choice((1, 1, 3, 12)))))
        every_change += ring._parts[-1].key_changes(None)
        keys, first = draw.range().keys, random.randint(ring.oldest, ring.position + 1)
        watches.append((watch := RangeWatch(ring, keys, first), text_bounds(keys)))
        take_at_most(watch, random.choice((10, 100, 10**6)))
        for watch, (low, high) in random.sample(watches, min(len(watches), 3)):
            first = watch.position + 1
            try:
                taken = await watch.take(random.choice((1, 5, 256)), timeout=0)
            except Compacted:
                assert first < ring.oldest
                continue
            assert taken or watch.position == ring.position
            assert taken == [c for c in every_change if first <= c.revision <= watch.position and low <= c.key < high]
            compared += len(taken)
    assert compared > 50


@pytest.mark.parametrize("step", [INSERTED_CHANGES, INSERTED_CHANGES + 1])
def test_the_index_stays_sorted_and_forgets_old_changes(step):
    index, random = KeyIndex(0), Random(0)
    changes = [(random.choice("abc"), revision) for revision in range(1, 4 * step + 1)]
    for last, oldest in zip(range(step, 5 * step, step), (1, 1, 10, 20), strict=True):
        index.extend(changes[last - step : last], last, oldest)
        assert index.revisions("b", "c", 0) == [revision for key, revision in changes[oldest - 1 : last] if key == "b"]


async def calls_of(*awaitables):
    calls = count()
    with profiled(lambda *_: next(calls)):
        await asyncio.gather(*awaitables)
    return next(calls)


@pytest.mark.slow
@pytest.mark.parametrize("batch", [1, 100])
async def test_a_further_watch_costs_the_same_however_many_other_keys_were_written(batch):
    async def cost(writes):
        apply = Applying()
        for start in range(0, writes, batch):
            apply(*(Put(f"user/{number}/name", b"") for number in range(start, start + batch)))
        await KvWatch(apply.ring, "absent", 1).take(timeout=0)
        users = Random(0).sample(range(writes), 100)
        return await calls_of(*(KvWatch(apply.ring, f"user/{number}/", 1).take(timeout=0) for number in users))

    assert await cost(4000) < 2 * await cost(40 * batch // 2 + 100)


async def test_only_a_reader_that_is_far_behind_builds_the_index_and_it_ends_with_its_changes(monkeypatch):
    monkeypatch.setattr(watching, "INDEX_REVISIONS", 10)
    apply = Applying()
    ring = apply.ring = ChangeRing(max_entries=50)
    current = KvWatch(ring)
    for _ in range(50):
        apply(Put("key", b""))
        assert len(await current.take()) == 1
    assert not ring._indexes
    assert await KvWatch(ring, "absent", 1).take(timeout=0) == []
    assert len(ring._indexes) == 6
    for _ in range(60):
        apply(Put("key", b""))
    assert not ring._indexes


async def test_a_reader_uses_the_index_only_where_most_writes_are_of_other_keys(monkeypatch):
    monkeypatch.setattr(watching, "INDEX_REVISIONS", 100)
    apply = Applying()
    for key in ["mine"] * 499 + ["other"] * 499 + ["mine"]:
        apply(Put(key, b""))
    watch, revisions = KvWatch(apply.ring, "mine", 1), []
    while events := await watch.take(timeout=0):
        revisions += [each.revision for each in events]
    assert revisions == [*range(1, 500), 999]
    assert sorted(apply.ring._indexes) == [0, 5, 6, 7, 8, 9]


async def test_watches_that_are_behind_take_turns_with_other_tasks():
    apply = Applying()
    for _ in range(20):
        apply(Put("key", b""))
    tasks = [asyncio.ensure_future(KvWatch(apply.ring, "key", 1).take()) for _ in range(100)]
    await asyncio.sleep(0)
    assert 0 < sum(task.done() for task in tasks) <= 8
    assert [len(events) for events in await asyncio.gather(*tasks)] == [20] * 100


@pytest.mark.parametrize(("prefix", "at_once"), [("k", 1), ("k00001", 8)])
async def test_a_large_revision_costs_a_whole_turn_only_those_who_get_much_of_it(prefix, at_once):
    apply = Applying()
    apply.fill(1100)
    watches = [KvWatch(apply.ring, prefix, apply.index + 1) for _ in range(20)]
    apply(DeleteRange(KeyRange.of_prefix("k")))
    assert has_large_revision(watches[0]) is (at_once == 1)
    tasks = [asyncio.ensure_future(watch.take()) for watch in watches]
    await asyncio.sleep(0)
    assert sum(task.done() for task in tasks) == at_once
    await asyncio.gather(*tasks)
    assert not has_large_revision(watches[0])


@pytest.mark.parametrize(("sizes", "takes"), [([30] * 5, [3, 2]), ([30, 500, 30], [1, 1, 1]), ([30, (60, 60)], [1, 2])])
async def test_a_take_fits_its_size_or_is_one_revision(sizes, takes):
    apply = Applying()
    for number, size in enumerate(sizes):
        values = size if isinstance(size, tuple) else (size,)
        apply(Transaction([Put(f"{number}{at}", bytes(each)) for at, each in enumerate(values)]))
    take_at_most(watch := KvWatch(apply.ring, "", 1), 100)
    assert [len(await watch.take()) for _ in takes] == takes


async def test_after_a_restart_the_watches_share_their_reads_of_the_log_and_each_learns_of_its_own_keys(monkeypatch):
    async def can_resume(prefix, revision):
        try:
            await raft.resume_watch(prefix, revision)
        except Compacted:
            return False
        return True

    def decode(entry, original=watch_resume._changed_keys):
        decoded.append(entry.log_id.index)
        return original(entry)

    decoded = []
    monkeypatch.setattr(watch_resume, "_changed_keys", decode)
    monkeypatch.setattr(watch_resume, "SCAN_ENTRIES", 16)
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        written = {f"user/{n}/": (await raft.kv_put(f"user/{n}/name", b"")).revision for n in range(40)}
        written["gone/a"] = (await raft.kv_delete_range(KeyRange.of_prefix("gone/"))).revision
        raft._core.worker.changes.continue_after((await raft.kv_put("last", b"")).revision)
        asked = [(prefix, revision + offset) for prefix, revision in written.items() for offset in (-1, 0, 1)]
        Random(0).shuffle(asked)
        found = await asyncio.gather(*(can_resume(*each) for each in asked))
    assert found == [revision > written[prefix] for prefix, revision in asked]
    assert len(decoded) <= 2 * len(set(decoded))
