"""Bursts of writes go through a follower of one release to a leader of the other."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, started
from old_version import NEWEST

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", [NEWEST])
async def test_each_write_of_a_burst_is_applied_once_and_in_order(old_python, tmp_path):
    async def bursts_through_each_node():
        for url in cluster.addresses:
            async with Client([url], timeout=30, discover=False) as client, client.open_session() as session:
                for caller in client, client, session:
                    first = await client.kv_increment("n")
                    burst = [caller.kv_increment("n", timeout=30) for _ in range(100)]
                    assert await asyncio.gather(*burst) == list(range(first + 1, first + 101))

    old, new = Release(old_python), Release(TODAY)
    with started(tmp_path, old, new, new, storage=SEGMENTS) as cluster:
        await cluster.serving()
        for leader in "n1", "n2":
            await lead(cluster, leader)
            await bursts_through_each_node()
