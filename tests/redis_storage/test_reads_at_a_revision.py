"""On the memory, SQLite and Redis machines, a read at a revision equals a model's state of that time, also while
entries are applied. ``--seeds 0:100`` runs more seeds."""

import asyncio
from functools import partial
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace
from seeding import seeds

from raftkit_core import Config, Node, Raft, open_raft
from raftkit_core.errors import Compacted
from raftkit_core.kv.watch import ChangeRing
from raftkit_core.testing.conformance.kv_commands import RandomKv
from raftkit_core.types.keys import KeyChange, KeyRange, Range, RangeResult
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.slow

SEEDS = seeds(1)
KEPT_CHANGES = 80
QUICK = Config(heartbeat_interval_ms=10, leader_lease_ms=40, election_timeout_min_ms=40, election_timeout_max_ms=60)


class Model:
    """Knows every change, and builds the state of a revision from the empty state forwards."""

    def __init__(self) -> None:
        self.changes: list[KeyChange] = []

    def read(self, query: Range, revision: int) -> RangeResult:
        latest = {change.key: change.record for change in self.changes if change.revision <= revision}
        state = [record for _, record in sorted(latest.items()) if record is not None]
        inside = [each for each in state if each.key in KeyRange.of(query.keys)]
        wanted = [
            each
            for each in sorted(inside, key=lambda each: getattr(each, query.sort_by), reverse=query.descending)
            if query.min_revision <= each.revision <= (query.max_revision or revision)
            and each.create_revision <= (query.max_create_revision or revision)
            and not query.count_only
        ]
        records, size = [], 0
        for each in wanted[: query.limit]:
            if size < (query.max_bytes or size + 1):
                records.append(replace(each, value=b"") if query.keys_only else each)
                size += len(each.key.encode()) + len(records[-1].value)
        return RangeResult(revision, tuple(records), len(inside), len(records) < len(wanted))


def node(machine: str, store: Any) -> Any:
    url = f"redis-kv{store.url().removeprefix('redis')}" if machine == "redis-kv" else machine
    hub = f"memory:{store.prefix}"
    options = {"storage": "sqlite:raft.db", "state_machine": url, "data_dir": store.data_dir, "config": QUICK}
    return open_raft("n1", network=hub, initial_cluster={"n1": Node(f"{hub}/n1")}, **options)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("machine", ["kv", "sqlite-kv", "redis-kv"])
@pytest.mark.thorough(unless=r"^redis-7\.0\.15-kv-0$")
async def test_a_read_at_a_revision_equals_the_model(
    machine: str, seed: int, store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftkit_core.runtime.state_machine_worker.ChangeRing", partial(ChangeRing, max_entries=KEPT_CHANGES)
    )
    for name in ("queries.PAGE_KEYS", "history.PAGE_KEYS", "table.PAGE_ROWS", "watch.SCAN_ENTRIES"):
        monkeypatch.setattr(f"raftkit_core.kv.{name}", 4)
    chance, made, model = Random(seed), RandomKv(seed), Model()
    reads: list[tuple[Range, int, RangeResult | Compacted]] = []

    async def read(raft: Raft, asked: list[tuple[Range, int]]) -> None:
        for query, revision in asked:
            try:
                reads.append((query, revision, await raft.kv_range(query, revision=revision, timeout=40)))
            except Compacted as error:
                reads.append((query, revision, error))

    async with node(machine, store) as raft:
        await raft.wait(40).any_leader()
        watch = raft.watch_range(KeyRange(), (await raft.kv_if([], timeout=40)).revision)
        for _ in range(30):
            whole = await raft.kv_range(timeout=40)
            present = made.index = whole.revision
            while watch.position < present:
                model.changes += await watch.take(timeout=0.001)
            assert whole == model.read(Range(), present)
            asked = []
            while len(asked) < 6:
                if isinstance(query := made.query(), Range):
                    query = replace(query, keys=chance.choice((query.keys, KeyRange())))
                    query = replace(query, max_revision=chance.choice((0, 0, 0, max(present - 20, 0))))
                    asked.append((query, max(present - chance.randrange(chance.choice((10, 40, 100))), 1)))
            commands = [made.command(3) for _ in range(chance.randint(1, 12))]
            await asyncio.gather(raft.write_many(commands, timeout=40), read(raft, asked))

    refused = [(revision, found.oldest) for _, revision, found in reads if isinstance(found, Compacted)]
    assert all(revision + 1 < oldest for revision, oldest in refused)
    assert 0 < len(refused) < len(reads) / 3
    for query, revision, found in reads:
        assert isinstance(found, Compacted) or found == model.read(query, revision), (query, revision)


@pytest.mark.parametrize("machine", ["sqlite-kv", "redis-kv"])
async def test_a_revision_whose_values_were_too_large_to_keep_is_compacted(
    machine: str, store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("raftkit_sqlite.kv_rows", "raftkit_redis.kv_view"):
        monkeypatch.setattr(f"{name}.CELLS_BYTES", 100)
    monkeypatch.setattr("raftkit_sqlite.kv_rows._KEYS_AT_ONCE", 1)
    monkeypatch.setattr("raftkit_redis.kv_view._SCRIPT_BYTES", 100)
    async with node(machine, store) as raft:
        await raft.wait(40).any_leader()
        large = (await raft.kv_transaction([Put(key, bytes(10_000)) for key in "abc"], timeout=40))[0].revision
        await raft.kv_transaction([Put(key, b"") for key in "abc"], timeout=40)
        assert (await raft.kv_range("a", revision=large)).records[0].value == bytes(10_000)
        with pytest.raises(Compacted):
            await raft.kv_range("c", revision=large)
