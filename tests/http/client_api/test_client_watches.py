"""A client's watch delivers every change, or raises."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from library_nodes import LOCAL, cluster

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import Compacted, Unreachable
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.keys import MAX_KEYS_AT_ONCE, DeleteRange, KeyRange
from raftkit_core.types.kv import Put
from raftkit_http import Client
from raftkit_http.client import watch

pytestmark = pytest.mark.slow

GREETING = b'event: progress\ndata: {"revision":5}\n\n'
CHANGE = b'event: put\ndata: {"type":"put","key":"a","value":"1","revision":6,"previous_revision":0%b}\n\n'


async def test_list_and_watch_delivers_the_writes_between_two_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkit_http.client.key_lists.MAX_LIST_KEYS", 1)
    monkeypatch.setattr("raftkit_http.client.key_lists.MAX_KEYS_AT_ONCE", 1)
    (url,) = free_urls(1)
    async with (
        open_raft("n1", storage="memory:", network=url, initial_cluster={"n1": Node(url)}) as raft,
        Client([url]) as client,
    ):
        await client.kv_transaction([Put("a", b"old"), Put("b", b"old")])
        call = client._call

        async def call_and_write(*arguments, **options):
            answer = await call(*arguments, **options)
            if getattr(answer, "more", False) and hasattr(answer, "records"):
                await raft.kv_put("a", b"new")
            return answer

        monkeypatch.setattr(client, "_call", call_and_write)
        listed, changes = await client.list_and_watch()
        await raft.kv_put("c", b"later")
        async with aclosing(changes):
            first = await anext(changes)
    assert [(item.key, item.value) for item in listed] == [("a", b"old"), ("b", b"old")]
    assert (first.key, first.value) == ("a", b"new")


@pytest.mark.real_io
@pytest.mark.thorough
async def test_the_largest_revision_is_delivered_whole(tmp_path: Path) -> None:
    async with cluster(tmp_path, machine="kv") as nodes, Client([nodes.urls["n1"]], timeout=30) as client:
        puts = [Put(f"old/{number}", b"") for number in range(MAX_KEYS_AT_ONCE)]
        for start in range(0, len(puts), 125):
            await nodes.rafts["n1"].kv_transaction(puts[start : start + 125])
        news = [Put(f"new/{number}", b"") for number in range(127)]
        done = await client.kv_if([], [DeleteRange(KeyRange.of_prefix("old/")), *news])
        async with aclosing(client.watch("", done.revision)) as changes:
            keys = [(await anext(changes)).key for _ in range(len(puts) + len(news))]
        assert sorted(keys) == sorted(put.key for put in puts + news)


@asynccontextmanager
async def streaming(stream):
    """A server that sends the bytes of ``await stream()`` after the first progress event, and closes the watch."""

    async def serve(request):
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(GREETING)
        await response.write(await stream())
        return response

    app = web.Application()
    app.router.add_get("/v1/watch", serve)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, LOCAL, 0).start()
        yield f"http://{LOCAL}:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


@pytest.mark.parametrize(
    "rest",
    [
        b"",
        b"event: put\ndata: unreadable\n\n",
        b"event: put\ndata: {",
        CHANGE % b',"more":true',
        b'event: end\ndata: {"code":"NO_QUORUM","message":"none","retryable":true}\n\n',
    ],
    ids=["nothing", "unreadable", "half an event", "half a revision", "an error"],
)
async def test_a_watch_that_never_gets_past_its_first_progress_event_raises(rest: bytes) -> None:
    async with streaming(lambda: asyncio.sleep(0, rest)) as url, Client([url], timeout=0.2, discover=False) as client:
        with pytest.raises(Unreachable, match="no node serves the watch"):
            await asyncio.wait_for(anext(client.watch()), 30)


async def test_an_idle_watch_outlasts_a_proxy_that_closes_idle_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "IDLE_SECONDS_MIN", 0.01)
    rests = iter([b""] * 6 + [CHANGE % b""])
    async with (
        streaming(lambda: asyncio.sleep(0.1, next(rests))) as url,
        Client([url], timeout=0.5, discover=False) as client,
        aclosing(client.watch()) as changes,
    ):
        assert (await anext(changes)).revision == 6


def new_cluster(url: str, machine="kv"):
    return open_raft("n1", storage="memory:", network=url, state_machine=machine, initial_cluster={"n1": Node(url)})


async def test_a_watch_of_keys_raises_in_a_cluster_that_is_built_anew() -> None:
    [url] = free_urls(1)
    async with Client([url], timeout=30) as client, aclosing(client.watch("", 1)) as changes:
        async with new_cluster(url) as raft:
            await asyncio.gather(*(raft.kv_delete("none") for _ in range(20)))
            await raft.kv_put("old", b"")
            assert (await anext(changes)).key == "old"
            _, not_begun = await client.list_and_watch()
        async with new_cluster(url) as raft:
            await raft.kv_put("new", b"")
            for each in changes, not_begun:
                with pytest.raises(Compacted, match="began in another cluster"):
                    await asyncio.wait_for(anext(each), 30)


class Note(Replicated, run_on="leader"):
    text: str

    @command
    def set(self, text: str) -> None:
        self.text = text

    @query
    def get(self) -> str:
        return self.text


async def test_a_watch_of_a_query_begins_anew_in_a_cluster_that_is_built_anew() -> None:
    [url] = free_urls(1)
    async with Client([url], timeout=30) as client, aclosing(Note(client).get().watch()) as results:
        for text, writes in ("old", 20), ("new", 1):
            async with new_cluster(url, Note) as raft:
                await asyncio.gather(*(Note(raft).set(text) for _ in range(writes)))
                async with asyncio.timeout(30):
                    while await anext(results) != text:
                        pass
