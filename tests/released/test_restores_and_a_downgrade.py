"""Restored data starts under the newest release."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, start, started
from old_version import NEWEST

from raftkit_core.errors import Compacted
from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


def save(cluster):
    cluster.at("n1", "snapshot", "save", "old.snapshot")
    return cluster.folder / "old.snapshot"


async def restart_all(cluster, release):
    cluster.kill(*cluster.nodes)
    for node_id in cluster.nodes:
        start(cluster, node_id, release)
    await cluster.agreed()


@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.parametrize("machine", ["kv", "sqlite-kv"])
@pytest.mark.thorough
async def test_restored_keys_and_locks_start_under_an_older_release(old_python, machine, tmp_path):
    with started(tmp_path, *[Release(TODAY, machine)] * 3, storage=SEGMENTS) as cluster:
        await cluster.agreed()
        async with Client(cluster.addresses, timeout=30, lock_ttl=3) as client:
            await client.kv_put("k", b"old", ttl=600)
            file, lock = save(cluster), client.lock("report")
            held = await lock.acquire()
            await client.kv_put("k", b"new")
            done = await client.admin.restore(file)
            await restart_all(cluster, Release(old_python, machine))
        async with Client(cluster.addresses, timeout=30) as client, client.lock("report", wait=60) as later:
            assert ((await client.kv_get("k")).value, later.token > held.token) == (b"old", True)
            assert (await client.kv_put("k", b"later")).revision > done.index
        await cluster.agreed()


@pytest.mark.parametrize("version", [NEWEST])
@pytest.mark.thorough
async def test_an_older_release_refuses_a_cursor_from_before_the_restore(old_python, tmp_path):
    machine = "import:restored_notes:Notes"

    async def cursor(client):
        return [piece async for piece in client.export()][-1].cursor

    async def methods_after(client, after):
        return [event.method async for event in client.changes(after=after, follow=False)]

    with started(tmp_path, *[Release(TODAY, machine)] * 3, storage=SEGMENTS) as cluster:
        await cluster.agreed()
        async with Client(cluster.addresses, timeout=30) as client:
            await client.call_command("add", {"text": "old"})
            file = save(cluster)
            await client.call_command("add", {"text": "lost"})
            before = await cursor(client)
            await client.admin.restore(file)
            after = await cursor(client)
            await asyncio.wait_for(cluster.agreed(), 60)
        await restart_all(cluster, Release(old_python, machine))
        async with Client(cluster.addresses, timeout=30) as client:
            assert await client.call_command("add", {"text": "later"}) == ["old", "later"]
            with pytest.raises(Compacted):
                await methods_after(client, before)
            assert await methods_after(client, after) == ["add"]
