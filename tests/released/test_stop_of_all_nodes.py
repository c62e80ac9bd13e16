"""A cluster of any release is upgraded by a stop of all nodes, and keeps its keys, sessions and members."""

import clean_commands
import pytest
from mixed_cluster import TODAY, Release, ready, start, started, stop_all, storage_of
from old_version import RELEASES

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]

KEYS = 150
"""More than the log keeps, so some are in a snapshot."""
WRITER = f"""
import asyncio, sys
from raftkit_http import Client

async def write():
    async with Client(sys.argv[1:], timeout=60) as client:
        for number in range({KEYS}):
            print((await client.kv_put(f"key/{{number:03}}", b"%d" % number)).revision)

asyncio.run(write())
"""


@pytest.mark.parametrize("machine", ["kv", "sqlite-kv"])
@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.thorough(only="sqlite")
async def test_two_nodes_serve_all_data_and_the_third_catches_up(version, old_python, machine, tmp_path):
    with started(tmp_path, *[Release(old_python, machine)] * 3, storage=storage_of(version)) as cluster:
        await ready(cluster)
        printed = clean_commands.run(old_python, "-c", WRITER, *cluster.addresses, cwd=tmp_path, seconds=120)
        written = [(f"key/{number:03}", b"%d" % number, int(line)) for number, line in enumerate(printed.split())]
        assert len(written) == KEYS
        await stop_all(cluster)

        for node_id in ("n1", "n2"):
            start(cluster, node_id, Release(TODAY, machine))
        await cluster.serving()
        async with Client(cluster.addresses, timeout=60) as client:
            assert [(each.key, each.value, each.revision) for each in await client.kv_list("key/")] == written
            start(cluster, "n3", Release(TODAY, machine))
            assert not (await cluster.agreed()).diverged
