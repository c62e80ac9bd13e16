"""Clients over HTTP when their node is removed or restarted, and how long a node lets them wait."""

import asyncio
from contextlib import aclosing, suppress

import pytest
from library_nodes import cluster, proxy

from raftkit_core.errors import Compacted, Unreachable
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.kv import Put
from raftkit_http import Client
from raftkit_http.client.base import HttpClusterClient

pytestmark = pytest.mark.slow


@pytest.mark.process
@pytest.mark.parametrize("kind", [Client, HttpClusterClient])
async def test_watches_writes_and_reads_leave_a_removed_node(tmp_path, kind):
    async with cluster(tmp_path, 3, machine="kv") as nodes:
        leader, removed = await nodes.leader(), nodes.followers[0]
        async with kind([nodes.urls[removed]]) as client, aclosing((await client.list_and_watch())[1]) as changes:
            await leader.write(Put("before", b""))
            assert (await anext(changes)).key == "before"
            await leader.change_membership(set(nodes.urls) - {removed})
            await asyncio.sleep(4)  # a removed node gets entries for a while
            await leader.write(Put("after", b""))
            assert (await asyncio.wait_for(anext(changes), 30)).key == "after"
        for call in (lambda client: client.kv_put("k", b"v"), lambda client: client.kv_get("k")):
            async with kind([nodes.urls[removed], nodes.urls[leader.id]], discover=False) as client:
                assert await call(client)


async def test_a_watch_resumes_after_a_restart_unless_it_missed_a_change(tmp_path):
    async with cluster(tmp_path, machine="sqlite-kv") as nodes, Client([nodes.urls["n1"]], timeout=30) as client:
        await client.kv_transaction([Put("quiet/a", b"")])
        keys = await client.kv_list("quiet/")
        assert isinstance(keys, list)
        await client.kv_transaction([Put("other", b""), Put("busy/a", b"")])
        await nodes.stop("n1")
        await nodes.start("n1")
        await client.kv_put("quiet/b", b"")
        async with aclosing(client.watch("quiet/", from_revision=keys.revision + 1)) as changes:
            assert (await anext(changes)).key == "quiet/b"
        missed = client.watch("busy/", from_revision=keys.revision + 1)
        for _ in range(2):
            with pytest.raises(Compacted):
                await anext(missed)


async def test_a_watch_that_has_raised_continues_where_it_was(tmp_path):
    async def next_key():
        while True:
            with suppress(Unreachable):
                return (await anext(changes)).key

    async with (
        cluster(tmp_path, machine="sqlite-kv") as nodes,
        Client([nodes.urls["n1"]], timeout=0.2) as client,
        aclosing(client.watch(from_revision=1)) as changes,
    ):
        await nodes.rafts["n1"].write(Put("a", b""))
        assert await next_key() == "a"
        await nodes.stop("n1")
        with pytest.raises(Unreachable):
            await anext(changes)
        await nodes.start("n1")
        await nodes.rafts["n1"].write(Put("b", b""), timeout=60)
        assert await next_key() == "b"


async def test_reads_and_watches_leave_a_node_whose_state_differs(tmp_path, monkeypatch):
    async with cluster(tmp_path, 3, machine="kv") as nodes:
        leader, bad = await nodes.leader(), nodes.followers[0]
        urls = [nodes.urls[bad], nodes.urls[leader.id]]
        await leader.write(Put("before", b""))
        async with Client(urls, discover=False) as client, aclosing(client.watch(from_revision=1)) as changes:
            assert (await anext(changes)).key == "before"
            found = {nodes.rafts[bad]._core: Divergence(bad, "digest", 1, 2, True)}
            monkeypatch.setattr(RaftCore, "isolated", property(found.get, lambda *_: None), raising=False)
            await leader.write(Put("after", b"v"))
            assert (await anext(changes)).key == "after"
            assert client._endpoints.order()[0] == urls[1]
        for kind in Client, HttpClusterClient:
            async with kind(urls, discover=False) as client:
                assert (await client.kv_get("after")).value == b"v"
                assert client._endpoints.order()[0] == urls[1]


@pytest.mark.process
async def test_a_write_is_not_sent_to_a_node_that_froze_while_the_client_was_idle(tmp_path):
    async with (
        cluster(tmp_path, machine="kv") as nodes,
        proxy(nodes.urls["n1"]) as first,
        Client([first.url, nodes.urls["n1"]], discover=False) as client,
    ):
        for key in "ab":
            await client.kv_put(key, b"")
            await asyncio.sleep(1.1)
        assert (first.connections, client._endpoints.order()[0]) == (1, first.url)
        first.frozen.clear()
        assert (await client.kv_put("c", b"", if_revision=0)).changed


@pytest.mark.process
async def test_a_watch_leaves_a_node_whose_disk_hangs(tmp_path, monkeypatch):
    async with cluster(tmp_path, 3, machine="kv") as nodes:
        leader, bad = await nodes.leader(), nodes.followers[0]
        await leader.write(Put("before", b""))
        async with Client([nodes.urls[bad]]) as client, aclosing(client.watch(from_revision=1)) as changes:
            assert (await anext(changes)).key == "before"
            storage, mended = nodes.rafts[bad]._adapters.storage, asyncio.Event()

            async def hang(batch, write=storage.write):
                await mended.wait()
                await write(batch)

            monkeypatch.setattr(storage, "write", hang)
            await leader.write(Put("after", b""))
            assert (await asyncio.wait_for(anext(changes), 30)).key == "after"
            assert NodeAccess(nodes.rafts[bad]).is_storage_stalled
            mended.set()
