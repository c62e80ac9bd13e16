"""The memory, SQLite and Redis machines give equal results, events, snapshots and digests for random commands."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.plugins import load_plugins
from raftkit_core.testing.conformance.kv_commands import RandomKv
from raftkit_core.testing.conformance.kv_machine import compare_with_memory
from raftkit_core.testing.conformance.machine_case import apply, apply_all, batch_of
from raftkit_core.types.keys import KeyChange, KeyRange
from raftkit_core.types.kv import CompareAndSet, Put

pytestmark = pytest.mark.slow


def urls(store: Any) -> list[str]:
    return ["kv", "sqlite-kv", f"redis-kv{store.url().removeprefix('redis')}"]


@pytest.fixture
def short_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the machines read so few rows at a time that even a small state needs several reads."""
    for name, value in {
        "raftkit_core.kv.table.PAGE_ROWS": 3,
        "raftkit_core.kv.table.PAGE_BYTES": 100,
        "raftkit_sqlite.kv_rows.CELLS_BYTES": 100,
        "raftkit_sqlite.kv_rows._KEYS_AT_ONCE": 2,
        "raftkit_redis.kv_view.CELLS_BYTES": 300,
        "raftkit_redis.kv_view.PAGE_ROWS": 4,
        "raftkit_redis.kv_view._SCRIPT_BYTES": 100,
    }.items():
        monkeypatch.setattr(name, value)


@asynccontextmanager
async def all_three(store: Any) -> AsyncIterator[list[Any]]:
    async with AsyncExitStack() as stack:
        machines = [load_plugins().state_machine(url, store.context()) for url in urls(store)]
        for machine in machines:
            await machine.open(store.context())
            stack.push_async_callback(machine.close)
        yield machines


@pytest.mark.usefixtures("short_reads")
@pytest.mark.parametrize(
    ("seed", "batches"), [(2, 12), *(pytest.param(seed, 400, marks=pytest.mark.process) for seed in range(3, 6))]
)
async def test_the_machines_agree_after_every_batch(seed: int, batches: int, store: Any) -> None:
    async with all_three(store) as machines:
        await compare_with_memory(machines, seed=seed, batches=batches)


@pytest.mark.usefixtures("short_reads")
async def test_a_batch_does_not_hold_all_the_large_values_that_it_replaces(store: Any) -> None:
    large, keys = b"x" * 10_000, [f"k{number:02}" for number in range(20)]
    async with all_three(store) as (memory, *durable):
        first = batch_of(1, [Put(key, large) for key in keys])
        second = batch_of(21, [*(Put(key, b"") for key in keys[:-1]), CompareAndSet(keys[-1], large, b"swapped")])
        expected = (await apply_all(memory, [first, second]))[len(keys) :]
        for machine in durable:
            await apply(machine, first)
            results = await apply(machine, second)
            assert results == expected
            assert results.effects.replaced_bytes <= 3 * len(large)
            assert await machine.digest() == memory.digest()


@pytest.mark.thorough
async def test_the_watchers_of_a_cluster_of_all_three_see_the_same_changes(store: Any, tmp_path: Path) -> None:
    hub, made = f"memory:{store.prefix}", RandomKv(7)
    members = {node_id: Node(f"{hub}/{node_id}") for node_id in ("n1", "n2", "n3")}
    async with AsyncExitStack() as stack:
        nodes = []
        for node_id, url in zip(members, urls(store), strict=True):
            options = {"storage": "sqlite:raft.db", "state_machine": url, "data_dir": tmp_path / node_id}
            nodes.append(
                await stack.enter_async_context(open_raft(node_id, network=hub, initial_cluster=members, **options))
            )
        await nodes[0].wait(40).any_leader()
        first = await nodes[0].lease_grant(600, timeout=40)
        made.id_base = nodes[0].machine.cluster_id_base
        made.index = first.id - made.id_base
        watches = [node.watch_range(KeyRange(), made.index + 1) for node in nodes]
        await nodes[0].write_many([made.command(3) for _ in range(400)], timeout=40)
        await nodes[0].kv_put("last", b"", timeout=40)
        seen: list[list[KeyChange]] = [[], [], []]
        for watch, changes in zip(watches, seen, strict=True):
            while not changes or changes[-1].key != "last":
                changes.append(await anext(watch))
        assert seen[0] == seen[1] == seen[2]
        assert sum(change.record is None and change.previous.lease > 0 for change in seen[0]) > 10
