"""Today's client has more watches than get requests of their own, while its nodes are replaced one by one."""

import asyncio
import sys

import pytest
from mixed_cluster import Release, replace, started
from old_version import NEWEST
from waiting import eventually

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", [NEWEST])
async def test_many_watches_go_on_through_an_upgrade(old_python, tmp_path):
    async def follow(keys):
        async for event in client.watch("key", 1):
            keys.append(event.key)

    followed = [[] for _ in range(50)]
    with started(tmp_path, Release(old_python, "kv")) as cluster:
        await eventually(cluster.leader)
        async with Client(cluster.addresses, timeout=60, retry_writes=True) as client, asyncio.TaskGroup() as tasks:
            following = [tasks.create_task(follow(keys)) for keys in followed]
            await client.kv_put("key/old", b"")
            await eventually(lambda: followed == [["key/old"]] * 50)
            await replace(cluster, Release(sys.executable, "kv"))
            await client.kv_put("key/new", b"")
            await eventually(lambda: followed == [["key/old", "key/new"]] * 50)
            for task in following:
                task.cancel()
