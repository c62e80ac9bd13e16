"""``/v1/watch``: events, their order, and how a watch ends."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import aiohttp
import pytest

from raftkit_core.errors import Compacted, NotFound, RaftError, Unreachable
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.kv import Delete, KvEvent, Put
from raftkit_http.api.middleware import ApiLimits
from raftkit_http.client.base import HttpClusterClient
from raftkit_http.client.watch import SseDecoder
from raftkit_http.protocol.schema import MAX_ANSWER_BYTES


async def events(response: aiohttp.ClientResponse) -> AsyncIterator[tuple[str, Any]]:
    decoder = SseDecoder()
    async for chunk in response.content.iter_any():
        for name, payload in decoder.feed(chunk):
            yield name, json.loads(payload)


async def some(response: aiohttp.ClientResponse, count: int) -> list[tuple[str, Any]]:
    found: list[tuple[str, Any]] = []
    async with aclosing(events(response)) as stream:
        async for event in stream:
            found.append(event)
            if len(found) == count:
                break
    return found


async def no_watches(node: Any) -> None:
    for _ in range(500):
        if not node.api.watches:
            return
        await asyncio.sleep(0.02)
    raise AssertionError("a watch is still held")


async def test_changes_after_the_start_revision_arrive_as_events(api_node: Any) -> None:
    async with api_node() as node:
        await node.raft.write(Put("a/1", b"one"))
        await node.raft.write(Put("b", b"other"))
        async with node.http.get(f"{node.url}/v1/watch?prefix=a/&from_revision=2") as response:
            assert response.status == 200
            assert response.headers["Content-Type"] == "text/event-stream"
            assert response.headers["Cache-Control"] == "no-store"
            await node.raft.write(Put("a/2", b"\xff"))
            await node.raft.write(Delete("a/1"))
            assert await some(response, 4) == [
                ("progress", {"revision": 1}),
                ("put", {"type": "put", "key": "a/1", "revision": 2, "value": "one", "previous_revision": 0}),
                ("put", {"type": "put", "key": "a/2", "revision": 4, "value_b64": "/w==", "previous_revision": 0}),
                ("delete", {"type": "delete", "key": "a/1", "revision": 5, "previous_revision": 2}),
            ]


async def test_a_reconnecting_browser_resumes_after_its_last_event(api_node: Any) -> None:
    async with api_node() as node:
        for number in (1, 2, 3):
            await node.raft.write(Put(str(number), b""))
        url = f"{node.url}/v1/watch?from_revision=1"
        async with node.http.get(url, headers={"Last-Event-ID": "2"}) as response:
            assert [event[1]["revision"] for event in await some(response, 2)] == [2, 3]
        status, document = await node.ask("GET", "/v1/watch", headers={"Last-Event-ID": "-1"})
        assert (status, document["error"]["code"]) == (400, "BAD_REQUEST")


async def test_a_browser_that_has_seen_a_revision_of_a_former_cluster_begins_anew(api_node: Any) -> None:
    async with api_node() as node:
        status, document = await node.ask("GET", "/v1/watch", headers={"Last-Event-ID": "236"})
        assert (status, document["error"]["code"]) == (410, "COMPACTED")
        status, document = await node.ask("GET", "/v1/watch?from_revision=237")
        assert (status, document["error"]["code"]) == (410, "COMPACTED")


async def test_an_idle_watch_reports_the_current_revision(api_node: Any) -> None:
    limits = ApiLimits(watch_progress_seconds=0.05)
    async with api_node(limits=limits) as node, node.http.get(f"{node.url}/v1/watch?prefix=a") as response:
        await node.raft.write(Put("b", b""))
        assert await some(response, 2) == [("progress", {"revision": 1}), ("progress", {"revision": 2})]


async def test_a_compacted_revision_is_410_with_the_oldest_one(api_node: Any) -> None:
    async with api_node() as node:
        node.changes._max_entries = 2
        for number in range(5):
            await node.raft.write(Put(str(number), b""))
        status, document = await node.ask("GET", "/v1/watch?from_revision=4")
        assert status == 410
        assert document["error"]["code"] == "COMPACTED"
        assert document["error"]["oldest"] == 5
        assert document["error"]["hint"]


async def test_a_watch_that_cannot_continue_ends_with_an_error_event(api_node: Any) -> None:
    async with api_node() as node, node.http.get(f"{node.url}/v1/watch") as response:
        assert (await some(response, 1))[0][0] == "progress"
        node.changes.continue_after(100)
        ((name, error),) = await some(response, 1)
        assert (name, error["code"], error["oldest"]) == ("end", "COMPACTED", 101)
        assert await response.content.read() == b""
    async with api_node() as node, node.http.get(f"{node.url}/v1/watch") as response:
        assert (await some(response, 1))[0][0] == "progress"
        node.changes.close()
        ((name, error),) = await some(response, 1)
        assert (name, error["code"]) == ("end", "STOPPED")


@pytest.mark.slow
async def test_a_watcher_that_does_not_read_is_disconnected_and_frees_its_slot(api_node: Any) -> None:
    limits = ApiLimits(watch_write_seconds=0.2, max_watches=1)
    async with api_node(limits=limits) as node:
        node.changes._max_bytes = 64 * 1024 * 1024
        reader, writer = await asyncio.open_connection("127.0.0.1", node.server.port)
        writer.write(b"GET /v1/watch?from_revision=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await reader.readuntil(b"progress")
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        try:
            status, document = await node.ask("GET", "/v1/watch")
            assert (status, document["error"]["code"]) == (503, "OVERLOADED")
            for number in range(60):
                await node.raft.write(Put(str(number), b"x" * 500_000))
            await no_watches(node)
        finally:
            writer.close()


@pytest.mark.slow
async def test_a_disconnected_reader_is_noticed_on_an_idle_watch(api_node: Any) -> None:
    async with api_node() as node:
        async with node.http.get(f"{node.url}/v1/watch") as response:
            await some(response, 1)
            assert len(node.api.watches) == 1
            response.close()
        await no_watches(node)
        assert not node.changes._waiters


async def test_an_event_source_resumes_after_compacted_revisions(api_node: Any) -> None:
    """An EventSource gives up after any status but 200. It reconnects with the id of the last event."""
    accepts = {"Accept": "text/event-stream"}
    async with api_node() as node:
        for number in range(4):
            await node.raft.write(Put(str(number), b"v"))
        node.changes.continue_after(5)
        await node.raft.write(Put("kept", b"v"))
        status, document = await node.ask("GET", "/v1/watch", headers={"Last-Event-ID": "1"})
        assert (status, document["error"]["code"]) == (410, "COMPACTED")
        async with node.http.get(f"{node.url}/v1/watch?from_revision=1", headers=accepts) as response:
            text = await response.text()
        fields = dict(line.split(": ", 1) for line in text.strip().split("\n"))
        assert (response.status, fields["event"]) == (200, "end")
        assert json.loads(fields["data"])["code"] == "COMPACTED"
        headers = {**accepts, "Last-Event-ID": fields["id"]}
        async with node.http.get(f"{node.url}/v1/watch?from_revision=1", headers=headers) as response:
            assert [name for name, _ in await some(response, 2)] == ["progress", "put"]


async def test_an_event_source_reconnects_after_a_restart_but_not_after_a_bad_request(api_node: Any) -> None:
    accepts = {"Accept": "text/event-stream"}
    async with api_node() as node:
        async with node.http.get(f"{node.url}/v1/watch?from_revision=x", headers=accepts) as response:
            assert response.status == 400
        node.changes.close()
        async with node.http.get(f"{node.url}/v1/watch", headers=accepts) as response:
            assert (response.status, (await some(response, 1))[0][1]["code"]) == (200, "STOPPED")


async def test_another_machine_has_no_keys_to_watch(api_node: Any) -> None:
    async with api_node(machine="echo") as node:
        status, document = await node.ask("GET", "/v1/watch")
        assert (status, document["error"]["code"]) == (404, "NOT_FOUND")


async def test_a_list_returns_the_revision_from_which_a_watch_can_continue(api_node: Any) -> None:
    async with api_node() as node:
        await node.raft.write(Put("a", b""))
        _, document = await node.ask("GET", "/v1/kv?prefix=")
        assert document["data"]["revision"] == 2


# --- The client -----------------------------------------------------------------------------------------------------


async def next_of(stream: AsyncIterator[KvEvent]) -> KvEvent:
    async with asyncio.timeout(10):
        return await anext(stream)


@pytest.mark.slow
async def test_the_client_resumes_at_another_node_after_its_last_revision(api_node: Any) -> None:
    async with (
        api_node() as first,
        api_node(node_id="n2") as second,
        HttpClusterClient([first.url, second.url]) as client,
    ):
        for node in first, second:
            await node.raft.write_many([Put(str(number), b"v") for number in range(6)])
        async with aclosing(client.watch(from_revision=4)) as stream:
            seen = [(await next_of(stream)).revision for _ in range(3)]
            first.changes.close()
            await first.server.close()
            seen.append((await next_of(stream)).revision)
            await second.raft.write(Delete("0"))
            last = await next_of(stream)
        assert seen == [4, 5, 6, 7]
        assert last == KvEvent(key="0", value=None, revision=8, previous_revision=2)


async def test_the_client_switches_from_a_compacted_node_to_one_with_the_revision(api_node: Any) -> None:
    async with (
        api_node() as first,
        api_node(node_id="n2") as second,
        HttpClusterClient([first.url, second.url]) as client,
    ):
        for node in first, second:
            await node.raft.write_many([Put(str(number), b"v") for number in range(4)])
        first.changes.continue_after(5)
        async with aclosing(client.watch(from_revision=2)) as stream:
            assert (await next_of(stream)).revision == 2
        second.changes.continue_after(4)
        with pytest.raises(Compacted) as caught:
            await next_of(client.watch(from_revision=2))
        assert caught.value.oldest == 5


@pytest.mark.slow
async def test_the_client_raises_errors_that_every_node_would_give(api_node: Any) -> None:
    async with api_node(machine="echo") as node, HttpClusterClient([node.url]) as client:
        with pytest.raises(NotFound):
            await next_of(client.watch())
    async with HttpClusterClient(free_urls(1), timeout=0.3) as client:
        with pytest.raises(Unreachable, match="connection refused"):
            await next_of(client.watch())


@pytest.mark.slow
def test_events_are_decoded_from_chunks_of_any_size_with_a_size_limit() -> None:
    text = b"id: 1\nevent: put\ndata: {}\n\n: comment\n\nevent:x\ndata:1\n\n"
    whole = list(SseDecoder().feed(text))
    assert whole == [("put", b"{}"), ("message", b""), ("x", b"1")]
    decoder = SseDecoder()
    assert [event for at in range(len(text)) for event in decoder.feed(text[at : at + 1])] == whole
    with pytest.raises(RaftError, match="that a client accepts"):
        list(decoder.feed(b"x" * (MAX_ANSWER_BYTES + 1)))
