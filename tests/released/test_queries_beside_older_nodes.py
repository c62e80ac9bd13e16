"""Nodes before 0.1.17 refuse queries in frames, so the client sends these by POST."""

import asyncio

import pytest
from lending import Lending
from mixed_cluster import TODAY, Release, lead, start, started
from old_version import releases_since
from waiting import eventually

from raftkit_http import Client, SyncClient

pytestmark = [pytest.mark.released, pytest.mark.timeout(300)]


@pytest.mark.parametrize("version", ["0.1.13", *releases_since("0.1.15")])
async def test_old_and_new_nodes_answer_the_queries_of_both_clients(old_python, tmp_path):
    def ask_blocking(address):
        with SyncClient([address], timeout=60) as client:
            return [Lending(client).everything().result() for _ in range(100)]

    old, new = (Release(python, "import:lending:Lending") for python in (old_python, TODAY))
    with started(tmp_path, old, old, old) as cluster:
        await eventually(cluster.leader)
        await cluster.nodes["n1"].stop()
        start(cluster, "n1", new)
        await lead(cluster, "n1")
        for address in cluster.addresses[:2]:
            async with Client([address], timeout=60, discover=False, retry_writes=True) as client:
                await Lending(client).buy(address)
                found = await asyncio.to_thread(ask_blocking, address)
                for _ in range(3):
                    found += await asyncio.gather(*(Lending(client).everything() for _ in range(10)))
            assert len(set(found)) == 1
            assert address in found[0]
