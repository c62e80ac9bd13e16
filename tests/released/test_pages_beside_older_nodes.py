"""Nodes before 0.1.22 take no ranges and lists in frames, so the client sends these by POST."""

import asyncio

import pytest
from mixed_cluster import TODAY, Release, lead, start, started
from waiting import eventually

from raftkit_core.errors import Unreachable
from raftkit_core.types.keys import KeyRange
from raftkit_http import Client
from raftkit_http.client.framed_queries import FramedQueries

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", ["0.1.16", "0.1.17", "0.1.18", "0.1.19", "0.1.20", "0.1.21"])
async def test_a_client_uses_frames_only_with_new_nodes_and_goes_on_at_an_old_one(old_python, tmp_path, monkeypatch):
    async def read(client):
        for _ in range(3):
            found, listed = await asyncio.gather(client.kv_range(KeyRange.of_prefix("k")), client.kv_list("k"))
            assert [(each.key, each.value) for each in (*found.records, *listed)] == [("k", b"\xff")] * 2

    frames, try_frame = [], FramedQueries._try_frame
    monkeypatch.setattr(FramedQueries, "_try_frame", lambda *given: frames.append(1) or try_frame(*given))
    old = Release(old_python)
    with started(tmp_path, old, old, old) as cluster:
        await eventually(cluster.leader)
        await cluster.nodes["n1"].stop()
        start(cluster, "n1", Release(TODAY))
        await lead(cluster, "n2")
        async with Client(cluster.addresses[1:], timeout=60, discover=False, retry_writes=True) as client:
            await client.kv_put("k", b"\xff")
            await read(client)
            assert not frames
        async with Client(cluster.addresses[:1], timeout=60, discover=False) as client:
            await eventually(client.status, ignoring=Unreachable)
            await read(client)
            assert len(frames) == 4
            await cluster.nodes["n1"].stop()
            start(cluster, "n1", old)
            await eventually(client.status, ignoring=Unreachable)
            await read(client)
            frames.clear()
            await read(client)
            assert not frames
