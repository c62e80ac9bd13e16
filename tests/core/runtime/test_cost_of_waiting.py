"""Clients that only keep their sessions alive cost the cluster little."""

import asyncio
from typing import Any

import pytest

from raftkit_core.network.lanes import LaneNetwork
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Get, Put

pytestmark = pytest.mark.virtual_time


async def test_timers_started_at_different_times_are_coalesced_and_never_late() -> None:
    now = asyncio.get_running_loop().time
    async with memory_cluster(1) as cluster, (await cluster.leader()).open_session() as session:
        ends = set()
        for _ in range(100):
            await asyncio.sleep(0.005)
            seconds = session.coalesced(4.5)
            assert 4.5 * 31 / 32 < seconds <= 4.5
            ends.add(round(now() + seconds, 4))
    assert len(ends) <= 5


@pytest.mark.parametrize(("reader_leads", "heartbeats"), [(True, 0), (False, 2)])
async def test_a_lease_read_triggers_a_commit_notice_only_if_a_follower_reads(
    monkeypatch: pytest.MonkeyPatch, reader_leads: bool, heartbeats: int
) -> None:
    sent: list[Any] = []
    send = LaneNetwork.heartbeat
    monkeypatch.setattr(LaneNetwork, "heartbeat", lambda *arguments: sent.append(arguments) or send(*arguments))
    now = asyncio.get_running_loop().time
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        reader = leader if reader_leads else cluster.raft("n3" if leader.id != "n3" else "n2")
        await asyncio.sleep(0.345)
        await leader.client_write(Put("k", b"v"))
        sent.clear()
        began = now()
        assert (await reader.read(Get("k"), "lease")).value == b"v"
        assert (len(sent), now()) == (heartbeats, began)
