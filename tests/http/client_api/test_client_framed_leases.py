"""Concurrent keep-alives of leases share frames, with the results, errors, rights and metrics of HTTP requests."""

import asyncio
import re
from collections import Counter
from contextlib import asynccontextmanager

import pytest
from guarded_nodes import Tokens, guarded_node

from raftkit_core.errors import AccessDenied, LeaseNotFound, RaftError
from raftkit_core.services.leases.service import LeaseService
from raftkit_core.types.keys import LeaseStatus
from raftkit_http.client.base import HttpClusterClient
from raftkit_http.routes import framed_queries
from raftkit_http.routes.framed_leases import LEASE_SECONDS, LeaseCalls

pytestmark = pytest.mark.slow

FRAMED = []


@pytest.fixture(autouse=True)
def counted(monkeypatch):
    answer = LeaseCalls.answer
    monkeypatch.setattr(LeaseCalls, "answer", lambda *given: FRAMED.append(given[1]) or answer(*given))
    FRAMED.clear()


async def at_once(call, *leases):
    return await asyncio.gather(*map(call, leases), return_exceptions=True)


@asynccontextmanager
async def warm_client(node, who):
    async with node.client(who) as client:
        lease = await node.raft.lease_grant(30)
        if who == "mine":
            lease = await client.lease_grant(30)
        for call in (client.lease_keep_alive, client.lease_status) * 2:
            await at_once(call, lease, lease)
        FRAMED.clear()
        yield client, lease


async def counters_of(node):
    text = (await node.ask("monitor", "GET", "/metrics")).text
    lines = re.findall(r"^(raftkit_\w+_requests_total{.*/v1/(?:leases|read).*}) (\d+)", text, re.MULTILINE)
    return Counter({name: int(count) for name, count in lines})


@pytest.mark.parametrize("method", ["lease_keep_alive", "lease_status"])
@pytest.mark.parametrize("who", ["write", "read", "mine"])
@pytest.mark.thorough(keep_one_in=2)
async def test_both_ways_give_the_same_outcomes_and_metrics(tmp_path, who, method):
    async def observed(client):
        before = await counters_of(node)
        found = await at_once(getattr(client, method), own, own, other, ended, 2**52, -1, "1")
        outcomes = [(type(it), it.message, it.hint) if isinstance(it, RaftError) else (type(it), it.id) for it in found]
        return outcomes, await counters_of(node) - before

    async with guarded_node(Tokens(tmp_path)) as node, warm_client(node, who) as (client, own):
        other, ended = await node.raft.lease_grant(30), await node.raft.lease_grant(30)
        await node.raft.lease_revoke(ended)
        async with HttpClusterClient([node.url], token=node.tokens[who], discover=False) as posting:
            by_http = await observed(posting)
        assert await observed(client) == by_http
        kinds = [each[0] for each in by_http[0][1:4]]
        if (who, method) == ("read", "lease_keep_alive"):
            assert kinds == [AccessDenied] * 3
        else:
            assert kinds == [LeaseStatus, AccessDenied if who == "mine" else LeaseStatus, LeaseNotFound]
            assert len(FRAMED) == 5


async def test_a_frame_renews_only_the_leases_that_it_is_asked_to(tmp_path):
    async with guarded_node(Tokens(tmp_path)) as node, warm_client(node, "write") as (client, first):
        kept, asked = await client.lease_grant(3), await client.lease_grant(3)
        for _ in range(5):
            await asyncio.sleep(1)
            calls = client.lease_keep_alive(first), client.lease_keep_alive(kept), client.lease_status(asked)
            _, renewed, status = await asyncio.gather(*calls, return_exceptions=True)
        assert (renewed, type(status), len(FRAMED)) == (LeaseStatus(kept.id, 3000, 3000), LeaseNotFound, 10)


async def test_a_single_keep_alive_opens_no_connection(tmp_path):
    async with guarded_node(Tokens(tmp_path)) as node, warm_client(node, "write") as (client, lease):
        for _ in range(3):
            await client.lease_keep_alive(lease)
        assert not FRAMED


async def test_a_slow_keep_alive_does_not_delay_the_others(tmp_path, monkeypatch):
    async def may_renew(self, lease_id, timeout):
        await asyncio.sleep(2 * (lease_id == slow.id))
        return await original(self, lease_id, timeout)

    async def seconds(lease):
        await client.lease_keep_alive(lease)
        return now() - began

    now, original = asyncio.get_running_loop().time, LeaseService._term_that_may_renew
    async with guarded_node(Tokens(tmp_path)) as node, warm_client(node, "write") as (client, lease):
        slow = await client.lease_grant(30)
        monkeypatch.setattr(LeaseService, "_term_that_may_renew", may_renew)
        began = now()
        _, late, early = await at_once(seconds, lease, slow, lease)
        assert (len(FRAMED), early < 2 * LEASE_SECONDS, late > 2) == (2, True, True)


async def test_a_node_without_such_frames_gets_http_requests(tmp_path, monkeypatch):
    monkeypatch.setattr(framed_queries, "is_lease_call", lambda query: False)
    async with guarded_node(Tokens(tmp_path)) as node, warm_client(node, "write") as (client, lease):
        await asyncio.sleep(1)
        assert await at_once(client.lease_keep_alive, *[lease] * 4) == [LeaseStatus(lease.id, 30_000, 30_000)] * 4
        assert not FRAMED
