"""The first start after a restore holds the state once."""

import asyncio
import tracemalloc

import pytest

from raftkit_core import Config, Node, Replicated, command, open_raft
from raftkit_core.offline.seed import inspect, seed_cluster
from raftkit_core.types.log_id import index_of

pytestmark = pytest.mark.slow

ITEMS = 2000
ITEM_BYTES = 8000


class Blog(Replicated, run_on="leader"):
    articles: dict[str, bytes]

    @command
    def add(self, name: str, body: bytes) -> None:
        self.articles[name] = body


async def save_backup(machine, path):
    async with open_raft("n1", storage="memory:", network="memory:", state_machine=machine) as raft:
        await raft.initialize(["n1"])
        add = raft.kv_put if machine == "kv" else Blog(raft, timeout=60).add
        await asyncio.gather(*(add(str(number), bytes(ITEM_BYTES)) for number in range(ITEMS)))
        index = index_of(raft.metrics().value.last_applied)
        raft.trigger().snapshot()
        await raft.wait(60).metrics(lambda metrics: index_of(metrics.snapshot) >= index, "a snapshot")
        source = await raft.get_snapshot()
        path.write_bytes(b"".join([chunk async for chunk in source.open(0)]))
        await source.close()


@pytest.mark.parametrize("machine", ["kv", Blog])
@pytest.mark.thorough(unless="^kv$")
async def test_the_first_start_needs_no_more_memory_than_the_next(stores, tmp_path, machine):
    path = tmp_path / "backup"
    await save_backup(machine, path)
    saved = inspect(path)
    await seed_cluster(
        *(path, saved, stores.log("sqlite:raft.db"), stores.snapshots(), stores.context(cluster="copy")),
        node=Node("memory:new/n1"),
        machine=saved.header.machine,
        single_term_leader=False,
        new_store_id="e" * 32,
        random_hex="ab" * 16,
    )

    async def peak_of_a_start():
        options = {"state_machine": machine, "data_dir": tmp_path / "n1", "config": Config(cluster="copy")}
        tracemalloc.start()
        try:
            async with open_raft("n1", storage="sqlite:raft.db", network="memory:new", **options):
                return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    first = await peak_of_a_start()
    assert ITEMS * ITEM_BYTES < first < await peak_of_a_start() + ITEMS * ITEM_BYTES / 2
