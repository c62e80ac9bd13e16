"""Older nodes neither show nor check their cluster, so today's client asks for their status."""

import asyncio

import pytest
from mixed_cluster import Release, lead, started

from raftkit_core.errors import Unreachable
from raftkit_http import Client, SyncClient

pytestmark = [pytest.mark.timeout(300), pytest.mark.released]


@pytest.mark.parametrize("version", ["0.1.0", "0.1.13", "0.1.21"])
async def test_a_client_tells_older_clusters_apart(old_python, version, tmp_path):
    (tmp_path / "ours").mkdir()
    (tmp_path / "theirs").mkdir()
    with (
        started(tmp_path / "ours", *[Release(old_python)] * 3) as ours,
        started(tmp_path / "theirs", Release(old_python)) as theirs,
    ):
        await ours.serving()
        await theirs.serving()
        await lead(ours, "n2")
        given, stranger = ours.nodes["n1"].listen, theirs.nodes["n1"].listen
        async with Client([given], timeout=30) as client, Client([stranger], timeout=30) as other:
            with SyncClient([given], timeout=30) as blocking:
                for _ in range(40):
                    await client.kv_put("key", b"ours")
                    await asyncio.to_thread(blocking.kv_put, "key", b"ours")
                ours.kill("n1")
                assert (await client.kv_get("key")).value == b"ours"
                assert (await asyncio.to_thread(blocking.kv_get, "key")).value == b"ours"
            client.remember([stranger])
            ours.kill("n2")
            ours.kill("n3")
            with pytest.raises(Unreachable, match="another cluster"):
                await client.kv_range("key", timeout=5)
            assert await other.kv_get("key") is None
