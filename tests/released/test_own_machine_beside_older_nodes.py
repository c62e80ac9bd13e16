"""Today's client sends the commands and queries of an application's own state machine to older nodes."""

import pytest
from blobs import Blobs, Find, Store
from mixed_cluster import Release, started
from old_version import releases_since
from waiting import eventually

from raftkit_http import Client

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", ["0.1.13", *releases_since("0.1.15")])
async def test_bytes_and_integer_keys_reach_an_older_node(old_python, tmp_path):
    with started(tmp_path, Release(old_python, "import:blobs:Blobs")) as cluster:
        await eventually(cluster.leader)
        for number, options in enumerate(({}, {"retry_writes": True}, {"codec": Blobs.codec})):
            async with Client(cluster.addresses, timeout=60, **options) as client:
                blob = bytes([255, number])
                assert await client.execute(Store({number: blob}), int) == number + 1
                assert await client.query(Find(blob), list[int]) == [number]
                watch = client.watch_query(Find(blob))
                assert await anext(watch) == [number]
                await watch.aclose()
