"""A client that only reads sends its short reads to the leader, and nothing else."""

import asyncio

import pytest
from library_nodes import cluster

from raftkit_core import Replicated, command, query
from raftkit_core.runtime.inbox import PASSING_READS_MAX, Inbox
from raftkit_http import Client
from raftkit_http.client.long_queries import PatientQuery
from raftkit_http.client.pipeline import Pipeline

pytestmark = pytest.mark.slow

CLOCK = [0.0]


class Books(Replicated, name="books/1", run_on="leader"):
    size: int = 0

    @command
    def add(self) -> None:
        self.size += 1

    @query
    def look(self) -> int:
        return self.size

    @query
    def report(self) -> int:
        for _ in range(100):
            CLOCK[0] += 0.001 + self.size
        return 0


@pytest.fixture
def targets(monkeypatch):
    """Repeats a call, and gives the addresses to which it has gone, from the call ``since`` on."""
    seen, ask, post = [], Pipeline.ask, PatientQuery.exchange
    monkeypatch.setattr(Pipeline, "ask", lambda it, pending: seen.append(it._endpoint) or ask(it, pending))
    monkeypatch.setattr(PatientQuery, "exchange", lambda it, url, *rest: seen.append(url) or post(it, url, *rest))

    async def of(call, since=0):
        for number in range(20):
            if number == since:
                seen.clear()
            await call()
            await asyncio.sleep(0.05)
        return set(seen)

    return of


async def test_reads_follow_the_leader_unless_they_are_meant_for_another_node(tmp_path, targets, monkeypatch):
    monkeypatch.setattr("raftkit_http.client.base.DISCOVER_SECONDS", 5)
    async with cluster(tmp_path, 3, "kv", storage="memory:") as nodes:
        leader, (home, other), urls = await nodes.leader(), nodes.followers, nodes.urls
        async with Client([urls[home], urls[leader]], discover=False) as fixed:
            assert await targets(lambda: fixed.kv_get("k")) == {urls[home]}
        async with Client([urls[home]]) as client:
            assert await targets(lambda: client.kv_get("k"), 15) == {urls[leader]}
            assert await targets(lambda: client.kv_get("k", consistency="stale")) == {urls[home]}
            await nodes.rafts[leader].admin.transfer_leader(other)
            await asyncio.sleep(5)
            assert await targets(lambda: client.kv_get("k"), 15) == {urls[other]}
        await nodes.rafts[other].change_membership({leader, other}, retain=True)
        async with Client([urls[home]]) as client:
            assert await targets(lambda: client.kv_get("k")) == {urls[home]}


async def test_a_report_stays_where_it_was_sent_although_look_ups_have_moved(tmp_path, targets, monkeypatch):
    monkeypatch.setattr("raftkit_core.replicated.running.monitor.monotonic", lambda: CLOCK[0])
    async with cluster(tmp_path, 3, Books, storage="memory:") as nodes:
        leader, home = nodes.urls[await nodes.leader()], nodes.urls[nodes.followers[0]]
        await Books(nodes.rafts[nodes.followers[0]]).add()  # now it knows its cluster
        async with Client([home]) as client:
            assert await targets(Books(client).look, 15) == {leader}
            assert await targets(Books(client).report) == {home}


async def test_only_a_valid_lease_spares_a_read_the_queue(tmp_path, monkeypatch):
    async with cluster(tmp_path, 3, "kv", storage="memory:") as nodes:
        raft, queued, put = nodes.rafts[await nodes.leader()], [], Inbox.put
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
        raft, calls = nodes.rafts[await nodes.leader()], []
        await raft.kv_put("k", b"acknowledged")
        raft._core.cork()
        for _ in range(PASSING_READS_MAX + 2):
            calls += map(asyncio.ensure_future, (raft.kv_put("other", b""), raft.ensure_linearizable()))
        await asyncio.sleep(0.01)
        batches = [each.count() for each in raft._core.inbox if hasattr(each, "payloads")]
        raft._core.uncork()
        await asyncio.gather(*calls)
        assert batches == [PASSING_READS_MAX + 1, 1]
