"""Calls in frames that wait for the leader or for a durable machine do not queue behind each other."""

import asyncio

import pytest
from served_gateway import gateway

from raftkit_core import Raft
from raftkit_core.config import ReadPolicy
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.services.leases.service import LeaseService
from raftkit_http import Client
from raftkit_http.client import transport
from raftkit_http.routes import frame_server
from raftkit_http.routes.framed_leases import LeaseCalls
from raftkit_http.routes.framed_pages import Pages

pytestmark = pytest.mark.slow

ROUND_TRIP = 0.05
CALLERS = 40


def delay(monkeypatch, owner, name):
    async def delayed(*given, **options):
        await asyncio.sleep(ROUND_TRIP)
        return await original(*given, **options)

    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, delayed)


def framed_calls(monkeypatch, kind):
    bodies, answer = [], kind.answer
    monkeypatch.setattr(kind, "answer", lambda *given: bodies.append(given[1]) or answer(*given))
    return bodies


async def longest_of_staggered(call):
    """Each call begins in another iteration of the event loop, and so gets a frame of its own."""

    async def seconds(number):
        await asyncio.sleep(number * ROUND_TRIP / 10)
        began = now()
        await call()
        return now() - began

    now = asyncio.get_running_loop().time
    return max(await asyncio.gather(*map(seconds, range(CALLERS))))


async def test_keep_alives_share_the_way_to_a_distant_leader(monkeypatch):
    async with gateway() as node, Client([node.url], discover=False) as client:
        lease = await client.lease_grant(30)
        for _ in range(2):
            await asyncio.gather(client.lease_keep_alive(lease), client.lease_keep_alive(lease))
        delay(monkeypatch, LeaseService, "_term_that_may_renew")
        framed = framed_calls(monkeypatch, LeaseCalls)
        assert await longest_of_staggered(lambda: client.lease_keep_alive(lease)) < 3 * ROUND_TRIP
        assert len(framed) > CALLERS / 2


async def test_pages_share_the_way_to_a_distant_machine(monkeypatch):
    monkeypatch.setattr(NodeAccess, "memory_reads", lambda self: None)
    async with gateway() as node, Client([node.url], discover=False) as client:
        for _ in range(3):
            await client.kv_range("key")
        delay(monkeypatch, Raft, "kv_range")
        framed = framed_calls(monkeypatch, Pages)
        assert await longest_of_staggered(lambda: client.kv_range("key")) < 3 * ROUND_TRIP
        assert len(framed) > CALLERS / 2


async def test_keep_alives_pass_the_queries_that_wait_in_their_client(monkeypatch):
    async def lagging(call, policy):
        if policy is not ReadPolicy.STALE:
            await caught_up.wait()

    caught_up = asyncio.Event()
    monkeypatch.setattr(transport, "IN_FLIGHT_REQUESTS_MAX", 4)
    async with gateway() as node, Client([node.url], discover=False, timeout=30) as client:
        lease = await client.lease_grant(30)
        await client.lease_keep_alive(lease)
        for _ in range(3):
            await client.kv_range("key")
        monkeypatch.setattr(frame_server, "confirm_position", lagging)
        ranges = asyncio.gather(*(client.kv_range("key") for _ in range(8)))
        await asyncio.sleep(0.1)
        try:
            renewed = await asyncio.gather(*(client.lease_keep_alive(lease, timeout=2) for _ in range(3)))
            assert ([each.id for each in renewed], ranges.done()) == ([lease.id] * 3, False)
        finally:
            caught_up.set()
            await ranges
