"""The memory, SQLite and Redis machines give equal results, events, snapshots and digests for random commands."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.plugins import load_plugins
from raftkit_core.testing.conformance.kv_commands import RandomKv
from raftkit_core.testing.conformance.kv_machine import compare_with_memory
from raftkit_core.types.keys import KeyChange, KeyRange


def urls(store: Any) -> list[str]:
    return ["kv", "sqlite-kv", f"redis-kv{store.url().removeprefix('redis')}"]


@pytest.mark.parametrize(
    ("seed", "batches"), [(2, 30), *(pytest.param(seed, 500, marks=pytest.mark.process) for seed in range(3, 7))]
)
async def test_the_machines_agree_after_every_batch(seed: int, batches: int, store: Any) -> None:
    async with AsyncExitStack() as stack:
        machines = [load_plugins().state_machine(url, store.context()) for url in urls(store)]
        for machine in machines:
            await machine.open(store.context())
            stack.push_async_callback(machine.close)
        await compare_with_memory(machines, seed=seed, batches=batches)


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
        made.index = (await nodes[0].lease_grant(600, timeout=40)).id
        watches = [node.watch_range(KeyRange(), made.index + 1) for node in nodes]
        await nodes[0].write_many([made.command(3) for _ in range(400)], timeout=40)
        await nodes[0].kv_put("last", b"", timeout=40)
        seen: list[list[KeyChange]] = [[], [], []]
        for watch, changes in zip(watches, seen, strict=True):
            while not changes or changes[-1].key != "last":
                changes.append(await anext(watch))
        assert seen[0] == seen[1] == seen[2]
        assert sum(change.record is None and change.previous.lease > 0 for change in seen[0]) > 10
