"""A client that only reads stays at the node that it names."""

import asyncio
from functools import partial

import pytest
from library_nodes import cluster

from raftkit_core import Replicated, command, query
from raftkit_core.runtime.inbox import PASSING_READS_MAX, Inbox
from raftkit_http import Client
from raftkit_http.client.long_queries import PatientQuery
from raftkit_http.client.pipeline import Pipeline

pytestmark = pytest.mark.slow


class Books(Replicated, name="books/1", run_on="leader"):
    size: int = 0

    @command
    def add(self) -> None:
        self.size += 1

    @query
    def look(self) -> int:
        return self.size


@pytest.fixture
def targets(monkeypatch):
    """Repeats a call, and gives the addresses to which it has gone."""
    seen, ask, post = [], Pipeline.ask, PatientQuery.exchange
    monkeypatch.setattr(Pipeline, "ask", lambda it, pending: seen.append(it._endpoint) or ask(it, pending))
    monkeypatch.setattr(PatientQuery, "exchange", lambda it, url, *rest: seen.append(url) or post(it, url, *rest))

    async def of(call):
        seen.clear()
        for _ in range(20):
            await call()
            await asyncio.sleep(0.05)
        return set(seen)

    return of


@pytest.mark.parametrize("consistency", ["linearizable", "lease", "stale"])
@pytest.mark.parametrize("machine", ["kv", Books])
@pytest.mark.thorough(keep_one_in=2)
async def test_a_reader_stays_at_its_follower(tmp_path, targets, machine, consistency):
    async with cluster(tmp_path, 3, machine, storage="memory:") as nodes:
        leader, home = (await nodes.leader()).id, nodes.followers[0]
        await nodes.rafts[home].read(lambda machine: None)  # now it knows its cluster
        async with Client([nodes.urls[home], nodes.urls[leader]]) as client:
            get = partial(client.kv_get, "k", consistency=consistency)
            read = get if machine == "kv" else Books(client, consistency=consistency).look
            assert await targets(read) == {nodes.urls[home]}


async def test_only_a_valid_lease_spares_a_read_the_queue(tmp_path, monkeypatch):
    async with cluster(tmp_path, 3, "kv", storage="memory:") as nodes:
        raft, queued, put = await nodes.leader(), [], Inbox.put
        async with Client([nodes.urls[raft.id]]) as client:
            await client.kv_put("k", b"v")
            monkeypatch.setattr(Inbox, "put", lambda it, each: queued.append(type(each).__name__) or put(it, each))
            assert (await client.kv_get("k", consistency="lease")).value == b"v"
            assert "Read" not in queued
            monkeypatch.setattr(raft._core.engine._parts.leader, "reads_by_lease", False)  # as after a transfer
            assert (await client.kv_get("k", consistency="lease")).value == b"v"
            assert "Read" in queued


async def test_a_limited_number_of_reads_pass_writes_that_then_share_an_append(tmp_path):
    async with cluster(tmp_path, 1, "kv", storage="memory:") as nodes:
        raft, calls = await nodes.leader(), []
        await raft.kv_put("k", b"acknowledged")
        raft._core.cork()
        for _ in range(PASSING_READS_MAX + 2):
            calls += map(asyncio.ensure_future, (raft.kv_put("other", b""), raft.ensure_linearizable()))
        await asyncio.sleep(0.01)
        batches = [each.count() for each in raft._core.inbox if hasattr(each, "payloads")]
        raft._core.uncork()
        await asyncio.gather(*calls)
        assert batches == [PASSING_READS_MAX + 1, 1]
