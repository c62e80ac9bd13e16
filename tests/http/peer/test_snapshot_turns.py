"""Many snapshots under one ``snapshot_rate``."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from raftkit_core import Config, Node, load_plugins, open_raft
from raftkit_core.storage.memory import MemoryDisk, MemorySnapshotStorage
from raftkit_core.testing.ports import free_urls
from raftkit_http.peer import snapshots

pytestmark = pytest.mark.slow

GROUPS = 12
CONFIG = Config(heartbeat_interval_ms=240, install_snapshot_timeout_ms=2000)


@pytest.mark.parametrize("streams", [32, 5])
@pytest.mark.thorough(unless="^5$")
async def test_all_arrive_at_the_rate_beside_a_peer_that_hangs(streams, monkeypatch, caplog):
    async def send(session, url, name, *more, **options):
        await asyncio.sleep(3600 if name == "hanging" else 0)
        return await snapshots.send_snapshot(session, url, name, *more, **options)

    def start(node, group):
        network, kept = f"{urls[node]}?snapshot_rate=1MiB", MemorySnapshotStorage(MemoryDisk(node))
        options = {"storage": "memory:", "snapshots": kept, "config": CONFIG, "plugins": plugins}
        return stack.enter_async_context(open_raft(node, group=group, network=network, **options))

    monkeypatch.setattr("raftkit_http.peer.network.send_snapshot", send)
    monkeypatch.setattr(snapshots, "STREAMS_MAX", streams)
    urls, plugins = dict(zip(("n1", "hanging", "new"), free_urls(3), strict=True)), load_plugins()
    async with AsyncExitStack() as stack:
        leaders = [await start("n1", f"g{number}") for number in range(GROUPS)]
        for leader in leaders:
            await leader.initialize({"n1": Node(urls["n1"])})
            index = (await leader.kv_put("k", bytes(2**19))).revision
            leader.trigger().snapshot()
            await leader.wait(5).metrics(lambda m: m.snapshot is not None, "a snapshot")
            leader.trigger().purge_log(index)
        for node in ("hanging", "new"):
            copies = [await start(node, leader.group) for leader in leaders]
            for leader in leaders:
                await leader.admin.add_learner(node, Node(urls[node]), blocking=False)
        await asyncio.sleep(0.8 * GROUPS / 2)
        assert not all(each.metrics().value.snapshot for each in copies)
        await asyncio.sleep(0.4 * GROUPS / 2)
        assert all(each.metrics().value.snapshot for each in copies)
        await asyncio.sleep(5)
    assert "the snapshot for hanging has timed out 2 times" in caplog.text
    assert "the snapshot for new" not in caplog.text
