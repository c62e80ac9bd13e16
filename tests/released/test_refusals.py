"""A node that is too old for a rolling upgrade is refused, with the way on."""

import asyncio

import pytest
from mixed_cluster import SEGMENTS, TODAY, Release, ready, start, started
from old_version import RELEASES
from waiting import eventually

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", ["0.1.20", list(RELEASES)[-2]])
async def test_an_old_peer_is_logged_once_and_stops_no_node(old_python, tmp_path):
    with started(tmp_path, *[Release(old_python)] * 3, storage=SEGMENTS) as cluster:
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
            assert "the raftkit of n3 is too old" in max(warnings())[0]
            assert "stop all nodes, upgrade them" in max(warnings())[0]

            await cluster.nodes["n3"].stop()
            start(cluster, "n3", Release(TODAY))
            assert not (await cluster.agreed()).diverged
