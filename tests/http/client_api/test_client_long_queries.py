"""A client stays with the node that runs its long query, and leaves one that is frozen."""

import asyncio
import socket
import time
from contextlib import asynccontextmanager

import pytest

from raftkit_core import Node, Replicated, command, open_raft, query
from raftkit_core.admin.tokens import new_token
from raftkit_core.errors import WaitTimeout
from raftkit_core.requests.queries import query_caller
from raftkit_core.testing.ports import free_urls
from raftkit_core.types.security import Security
from raftkit_http import Client
from raftkit_http.api.redact import status_for
from raftkit_http.server.access import Caller

pytestmark = [pytest.mark.real_io, pytest.mark.slow]
EVENTS = []


class Reports(Replicated, run_on="leader"):
    total: int

    @command
    def add(self) -> None:
        self.total += 1

    @query
    def report(self, seconds: float) -> int:
        EVENTS.append(f"begun for {query_caller.get().token}")
        until = time.monotonic() + seconds
        try:
            while self.total and time.monotonic() < until:
                time.sleep(0.01)
        finally:
            EVENTS.append("ended")
        return self.total


ONE_RUN = ["begun for reader", "ended"]


@asynccontextmanager
async def client_of(folder, endpoints=lambda url: [url]):
    EVENTS.clear()
    (url,), token = free_urls(1), new_token(folder / "tokens", "reader", "read")
    options = {"initial_cluster": {"n1": Node(url)}, "security": Security(tokens=folder / "tokens")}
    async with open_raft("n1", storage="memory:", network=url, state_machine=Reports, **options) as raft:
        await Reports(raft, timeout=30).add()
        async with Client(endpoints(url), token=token) as client:
            yield client


async def events(count):
    async with asyncio.timeout(20):
        while len(EVENTS) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return EVENTS


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.thorough
async def test_a_query_runs_once_and_has_the_whole_timeout(tmp_path, count):
    async with client_of(tmp_path, lambda url: [url, url.replace("127.0.0.1", "localhost")][:count]) as client:
        with pytest.raises(WaitTimeout, match=r"report\(\) did not end in time"):
            await Reports(client, timeout=4).report(60)
        assert await events(2) == ONE_RUN


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.thorough
async def test_a_query_ends_when_its_client_has_gone(tmp_path, is_watched):
    async with client_of(tmp_path) as client:
        call = Reports(client, timeout=60).report(60)
        task = asyncio.ensure_future(call.until() if is_watched else call)
        await events(1)
        task.cancel()
        assert await events(2) == ONE_RUN


async def test_a_restricted_token_gets_no_statistics_of_methods(tmp_path):
    async with client_of(tmp_path) as client:
        status = await client.status()
    assert status.methods
    assert status_for(Caller("other", "read", prefixes=("other",)), status).methods == []


@pytest.mark.thorough
async def test_a_frozen_node_gets_only_its_share_of_the_timeout(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with client_of(tmp_path, lambda url: [f"http://127.0.0.1:{frozen.getsockname()[1]}", url]) as client:
            began = time.monotonic()
            assert await client.call_query("report", {"seconds": 0}, timeout=3) == 1
            assert time.monotonic() - began > 1


@pytest.mark.thorough
async def test_a_watch_stays_with_a_node_that_runs_its_query(tmp_path, monkeypatch):
    monkeypatch.setattr("raftkit_http.routes.watch._progress_seconds", lambda call: 0.3)
    async with client_of(tmp_path) as client:
        assert await Reports(client).report(3).until(timeout=20) == 1
        assert EVENTS == ONE_RUN
