"""A cluster of 0.1.19 is upgraded under load, and gets increments when its last node has them."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, start, started

from raftkit_core.errors import LevelTooLow
from raftkit_core.testing.cluster import outcome
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", ["0.1.19"])
async def test_each_increment_counts_once_from_the_end_of_the_upgrade(old_python, tmp_path):
    async def work(client):
        while len(counts) < 600:
            await client.kv_put("beside", b"", ttl=600)
            if not isinstance(count := await outcome(client.kv_increment("n", ttl=600)), LevelTooLow):
                counts.append(count)

    counts = []
    with started(tmp_path, *[Release(old_python)] * 3, storage=SEGMENTS) as cluster:
        await cluster.serving()
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as client:
            await client.lease_keep_alive(lease := await client.lease_grant(3600))
            with pytest.raises(LevelTooLow):
                await client.kv_get_many(["n"])
            working = asyncio.gather(*(work(client) for _ in range(4)))
            for node_id, node in list(cluster.nodes.items()):
                await node.stop()
                assert not counts
                start(cluster, node_id, Release(TODAY))
                await cluster.serving()
            while len(counts) < 100 and not working.done():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await client.transfer_leader()
            await working
            assert sorted(counts) == list(range(1, int((await client.kv_get("n")).value) + 1))
            assert (await client.lease_status(lease)).remaining_ms > 3_000_000
        await cluster.agreed()
