"""A watch whose reader pauses, or that is far behind, delays only itself and takes bounded memory."""

from contextlib import AsyncExitStack, ExitStack, aclosing
from types import SimpleNamespace

import pytest
from waiting import eventually

from raftkit_core.types.kv import Put
from raftkit_http import Client
from raftkit_http.api.streams import Stream
from raftkit_http.client import channels
from raftkit_http.server.byte_budget import ByteBudget
from suites.limits import stored_data as data
from suites.limits.rows import Case, crowd, etcd_prefix
from suites.limits.sending import begin, post, session
from suites.limits.served_node import served
from suites.limits.test_every_request_is_bounded import (  # noqa: F401 - fixtures
    judge_request,
    needs_linux,
    node_with,
    step_limit,
)

PAUSED, VALUES, SIZE = 20, 20, 600_000


async def pause_requests(stack, url, first):
    http = await stack.enter_async_context(session())
    for _ in range(PAUSED):
        await stack.enter_async_context(await begin(http, url, "GET", f"/v1/watch?prefix=blob/&from_revision={first}"))


async def pause_etcd_watches(stack, url, first):
    http = await stack.enter_async_context(session())
    body = {"create_request": etcd_prefix("blob") | {"start_revision": first}}
    for _ in range(PAUSED):
        await stack.enter_async_context(await begin(http, url, "POST", "/v3/watch", body))


async def pause_channels(stack, url, first):
    client = await stack.enter_async_context(Client([url], discover=False))
    for _ in range(PAUSED):
        await anext(await stack.enter_async_context(aclosing(client.watch("blob/", first))))


@pytest.mark.slow
@pytest.mark.own_requests
@pytest.mark.parametrize("pause", [pause_requests, pause_etcd_watches, pause_channels])
@pytest.mark.thorough
async def test_a_large_change_passes_paused_readers_that_lag(pause, monkeypatch):
    """The node's memory has room for a few of their events, but not for one of each reader. JSON doubles
    these values, so the window of a channel ends within the second."""
    monkeypatch.setattr(channels, "OWN_REQUESTS", 0)
    async with served() as (raft, url, api), AsyncExitStack() as stack:
        api.watching = ByteBudget(PAUSED * SIZE, "waiting")
        first = (await raft.write(Put("blob/first", b""))).log_id.index
        for number in range(VALUES):
            await raft.write(Put(f"blob/{number}", b'"' * SIZE))
        await pause(stack, url, first)
        other = await stack.enter_async_context(Client([url], discover=False))
        news = await stack.enter_async_context(aclosing(other.watch("news/", first)))
        await eventually(lambda: sum(each.streams for each in api.shared_watches.unsent.values()) == PAUSED)
        await raft.write(Put("news/1", b"v" * SIZE))
        assert (await anext(news)).value == b"v" * SIZE
        assert len(api.watches) == PAUSED + 1, "it has not waited until the others were closed"
        assert api.watching.used_bytes < PAUSED * SIZE // 2


class Request(dict):
    transport = None


@pytest.mark.slow
async def test_streams_share_only_equal_bytes():
    async with served() as (_, _, api):
        call = SimpleNamespace(api=api, host="reader", request=Request())
        pieces = [[b"v" * SIZE + last] for last in (b"a", b"b", b"a")]
        with ExitStack() as stack:
            for each in pieces:
                stack.enter_context(Stream(call, {})._counted(each))
            assert [each[0][-1:] for each in pieces] == [b"a", b"b", b"a"]
            assert pieces[0][0] is pieces[2][0]
            assert api.unsent.used_bytes == 2 * (SIZE + 1)


def backlog(fill):
    async def filled(url):
        first = (await post(url, "/v1/write", {"put": {"key": "first", "value": ""}}))["result"]["revision"]
        await fill(url)
        return {"first": first}

    return filled


async def small_changes(url):
    await data._write(url, [Put(f"lag/{number}", b"v" * 100) for number in range(16_000)], 10)


async def large_changes(url):
    await data._write(url, [Put(f"lag/{number}", b"\xff" * 400_000) for number in range(36)], 1)


@needs_linux
@pytest.mark.process
@pytest.mark.parametrize("fill", [small_changes, large_changes])
@pytest.mark.parametrize("prefix", ["lag/", "lag/15"])
async def test_watches_that_are_far_behind(node_with, fill, prefix):  # noqa: F811
    path = f"/v1/watch?prefix={prefix}&from_revision={{first}}"
    case = Case(path=path, needs=(backlog(fill),), then=("/v1/range", {"key": "first"}))
    for each in case, crowd(case):
        await judge_request(node_with("kv"), f"{each.at_once} watches", "GET /v1/watch", each)
