"""The size limits of calls and responses are the stated ones, and a client does not retry what exceeds them."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.errors import RaftError, RequestTooLarge
from raftkit_core.testing.ports import free_urls
from raftkit_http import Client
from raftkit_http.protocol.schema import MAX_ANSWER_BYTES

pytestmark = [pytest.mark.real_io, pytest.mark.slow]
MIB = 2**20
RUNS = []


@dataclass
class Document:
    body: str


class Archive(Replicated, run_on="leader"):
    count: int

    @command
    def add(self, document: Document) -> int:
        return len(document.body)

    @command
    def take(self, size: int) -> str:
        self.count += 1
        return "x" * size

    @query
    def report(self, size: int, padding: str = "") -> str:
        RUNS.append(size)
        return "x" * size


@asynccontextmanager
async def served(**options):
    RUNS.clear()
    (url,) = free_urls(1)
    cluster = {"n1": Node(url)}
    async with open_raft("n1", storage="memory:", network=url, state_machine=Archive, initial_cluster=cluster) as raft:
        await Archive(raft, timeout=30).take(0)
        async with Client([url], timeout=60, **options) as client:
            yield raft, client


@pytest.fixture
def small_limit(monkeypatch):
    for module in "client.exchange", "client.links", "client.watch", "routes.frame_server":
        monkeypatch.setattr(f"raftkit_http.{module}.MAX_ANSWER_BYTES", 100_000)


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.thorough
async def test_a_record_among_the_arguments_counts_once(retry_writes, monkeypatch):
    # A refused call is sent again in its older form if that loses nothing, which would hide the refusal.
    monkeypatch.setattr("raftkit_core.replicated.calls.CallSender.other_form", lambda *_: None)
    async with served(retry_writes=retry_writes) as (_, client):
        assert await Archive(client).add(Document("x" * (MIB - 300))) == MIB - 300
        with pytest.raises(RequestTooLarge, match=rf"has 1048\d\d\d bytes, this node takes {MIB}"):
            await Archive(client).add(Document("x" * MIB))


@pytest.mark.thorough
async def test_a_result_above_the_limit_is_computed_once():
    async with served() as (_, client):
        assert len(await Archive(client).report(MAX_ANSWER_BYTES - 1000)) == MAX_ANSWER_BYTES - 1000
        RUNS.clear()
        with pytest.raises(RaftError, match=rf"takes 41943\d\d\d bytes, .* {MAX_ANSWER_BYTES} bytes") as raised:
            await Archive(client).report(MAX_ANSWER_BYTES)
        assert (raised.value.retryable, raised.value.outcome) == (False, "not_applied")
        assert len(RUNS) <= 2  # the first try is in a frame


@pytest.mark.thorough
async def test_a_watch_ends_at_a_result_above_the_limit(small_limit):
    async with served() as (_, client):
        async with aclosing(Archive(client).report(90_000).watch()) as results:
            assert len(await anext(results)) == 90_000
        with pytest.raises(RaftError, match="that a client accepts"):
            await anext(Archive(client).report(2_000_000).watch())
        assert RUNS.count(2_000_000) == 1


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.thorough
async def test_only_the_results_that_do_not_fit_into_a_frame_fail(small_limit, retry_writes):
    async with served(retry_writes=retry_writes) as (raft, client):
        assert len(await Archive(client).take(99_000)) == 99_000
        calls = [Archive(client).take(size) for size in (1, 100_000, 60_000, 2)]
        first, refusal, *others = await asyncio.gather(*calls, return_exceptions=True)
        assert [first, *others] == ["x", "x" * 60_000, "xx"]
        assert (refusal.outcome, refusal.retryable) == ("applied", False)
        assert "that a client accepts" in refusal.message
        assert raft.machine.state.count == 6


@pytest.mark.parametrize("retry_writes", [False, True])
@pytest.mark.thorough
async def test_a_posted_command_with_too_large_a_result_is_reported_as_applied(small_limit, retry_writes, monkeypatch):
    monkeypatch.setattr("raftkit_http.client.pipeline.MAX_FRAMED_REQUEST_BYTES", 0)
    async with served(retry_writes=retry_writes) as (raft, client):
        with pytest.raises(RaftError, match="was applied, but the response takes") as raised:
            await Archive(client).take(100_000)
        assert (raised.value.outcome, raft.machine.state.count) == ("applied", 2)


@pytest.mark.thorough
async def test_a_watch_with_too_long_a_url_fails_at_once():
    async with served() as (_, client):
        async with aclosing(Archive(client).report(1, "p" * 20_000).watch()) as results:
            assert await anext(results) == "x"
        with pytest.raises(RequestTooLarge, match="a URL may have 32768 bytes"):
            await anext(Archive(client).report(1, "p" * 33_000).watch())


@pytest.mark.thorough
async def test_a_query_that_is_far_too_large_fails_at_once():
    async with served() as (_, client):
        with pytest.raises(RequestTooLarge):
            await Archive(client).report(1, "p" * 30 * MIB)


@pytest.mark.parametrize("status", [413, 414])
async def test_the_size_limit_of_a_proxy_is_not_retried(status):
    paths = []

    async def refuse(request):
        paths.append(request.path)
        return web.Response(status=status, text="<html>too large</html>")

    async with RawTestServer(refuse) as proxy, Client([str(proxy.make_url(""))], discover=False) as client:
        with pytest.raises(RequestTooLarge, match=f"HTTP {status}"):
            await client.kv_list("prefix")
    assert paths.count("/v1/kv") + paths.count("/v1/read") == 1
