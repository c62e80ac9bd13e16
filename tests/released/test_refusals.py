"""A node that is too old for a rolling upgrade is refused, with the way on."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, lead, ready, start, started
from waiting import eventually

from raftkit_core.errors import LevelTooLow, Unreachable
from raftkit_http import Client, SyncClient

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


async def test_an_old_peer_is_logged_once_and_stops_no_node(python_0_1_20, tmp_path):
    with started(tmp_path, *[Release(python_0_1_20)] * 3, storage=SEGMENTS) as cluster:
        await ready(cluster)
        for node_id in ("n1", "n2"):
            await cluster.nodes[node_id].stop()
            start(cluster, node_id, Release(TODAY))
        await ready(cluster, "n1", "n2")
        async with Client([cluster.urls["n1"], cluster.urls["n2"]], discover=False, timeout=60) as client:
            await client.kv_put("k", b"v")

            def warnings():
                logs = [cluster.nodes[node_id].log.read_text().splitlines() for node_id in ("n1", "n2")]
                return [[line for line in log if "n3 is refused" in line] for log in logs]

            await eventually(lambda: any(warnings()))
            await asyncio.sleep(3)
            assert max(map(len, warnings())) == 1
            assert "n3 runs raftkit 0.1.20 or older" in max(warnings())[0]
            assert "stop all nodes, upgrade them" in max(warnings())[0]

            await cluster.nodes["n3"].stop()
            start(cluster, "n3", Release(TODAY))
            assert not (await cluster.agreed()).diverged


async def test_a_client_writes_nothing_to_an_old_node(python_0_1_21, tmp_path):
    def write_blocking():
        with SyncClient(cluster.addresses, timeout=3) as client:
            client.kv_put("k", b"v")

    with started(tmp_path, Release(python_0_1_21), storage=SEGMENTS) as cluster:
        await ready(cluster)
        async with Client(cluster.addresses, timeout=3) as client:
            for write in client.kv_put("k", b"v"), asyncio.to_thread(write_blocking):
                with pytest.raises(Unreachable, match=r"0\.1\.21 or older") as refused:
                    await write
                assert "upgrade the nodes first" in refused.value.hint
        await cluster.nodes["n1"].stop()
        start(cluster, "n1", Release(TODAY))
        await ready(cluster)
        async with Client(cluster.addresses, timeout=60) as client:
            assert await client.kv_get("k") is None


async def test_a_member_of_0_1_22_refuses_a_restore(python_0_1_22, tmp_path):
    with started(tmp_path, Release(TODAY), Release(TODAY), Release(python_0_1_22), storage=SEGMENTS) as cluster:
        await cluster.serving()
        cluster.at("n1", "snapshot", "save", "old.snapshot")
        await lead(cluster, "n1")
        async with Client([cluster.urls["n1"]], discover=False, timeout=30) as client:
            await client.kv_put("later", b"1")
            with pytest.raises(LevelTooLow, match="n3 runs an older raftkit"):
                await client.admin.restore(cluster.folder / "old.snapshot")
            assert await client.kv_get("later") is not None
