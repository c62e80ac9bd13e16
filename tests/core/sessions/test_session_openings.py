"""Repeating a request to open a client session opens it only once."""

import asyncio

import pytest
from cluster_steps import others
from session_checks import sessions_gone, sessions_of

from raftkit_core.errors import BadRequest, ForwardToLeader, OutcomeUnknown, QuorumNotEnough, WaitTimeout
from raftkit_core.network.disturbances import DROP
from raftkit_core.requests import sessions as session_service
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.testing.inside import Inside
from raftkit_core.types.operations import CloseSession, KeepSession, OpenSession

pytestmark = pytest.mark.virtual_time


async def test_repeating_an_open_request_returns_the_same_session() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(30_000, "of this opening")
        first, second = await asyncio.gather(leader.call(opening, timeout=5), leader.call(opening, timeout=5))
        third = await leader.call(opening, timeout=5)
        assert first.session == second.session == third.session
        others = [await leader.call(each, timeout=5) for each in (OpenSession(30_000, "x"), *[OpenSession(30_000)] * 2)]
        assert len({first.session, *(each.session for each in others)}) == 4
        assert len(Inside(leader).sessions) == 4


async def test_an_open_request_with_a_lost_answer_returns_the_same_session() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(raft for raft in cluster.rafts.values() if raft is not leader)
        opening = OpenSession(30_000, "n")
        cluster.hub.post_hook = lambda _src, dst, kind: DROP if kind == "forward" and dst == leader.id else None
        lost = await outcome(follower.call(opening, timeout=0.5))
        assert isinstance(lost, OutcomeUnknown)
        cluster.hub.post_hook = None
        opened = await follower.call(opening, timeout=5)
        assert opened.session.id in Inside(leader).sessions
        assert len(Inside(leader).sessions) == 1


async def test_after_a_session_is_closed_the_same_request_opens_a_new_one() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(1000, "n")
        first = await leader.call(opening, timeout=5)
        await leader.call(CloseSession(first.session), timeout=5)
        again = await leader.call(opening, timeout=5)
        assert again.session != first.session
        with pytest.raises(BadRequest, match="nonce"):
            await leader.call(OpenSession(1000, "n" * 65), timeout=5)


async def test_repeating_an_open_request_restarts_the_ttl() -> None:
    """The client counts the time to live from the request that was answered. If the cluster counted from the first
    request, the session would expire earlier than the client expects."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(2000, "n")
        first = await leader.call(opening, timeout=5)
        for _ in range(4):
            await asyncio.sleep(1.5)
            assert (await leader.call(opening, timeout=5)).session == first.session
        await asyncio.sleep(1.5)
        assert first.session.id in sessions_of(leader)
        await sessions_gone(cluster, leader, first.session.id)


async def test_an_isolated_leader_does_not_answer_repeated_open_requests() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(30_000, "n")
        await leader.call(opening, timeout=5)
        cluster.hub.isolate(leader.id)
        await asyncio.sleep(0.6)  # the lease has expired, but the leader has not stepped down yet
        assert leader.metrics().value.current_leader == leader.id
        told = await outcome(leader.call(opening, timeout=0.2))
        assert isinstance(told, QuorumNotEnough | ForwardToLeader | WaitTimeout), told


async def test_an_open_request_repeated_at_a_new_leader_leaves_an_unused_session_that_expires() -> None:
    """Only the leader that took an open request remembers it. The orphaned session counts towards the limit until it
    expires, and nothing is written in it."""
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(2000, "n")
        orphan = await leader.call(opening, timeout=5)
        await leader.transfer_leader()
        leader = await cluster.leader(*others(leader))
        repeated = await leader.call(opening, timeout=5)
        assert repeated.session != orphan.session
        assert len(sessions_of(leader)) == 2
        for _ in range(4):
            await asyncio.sleep(1.0)
            await leader.call(KeepSession(repeated.session), timeout=5)
        assert orphan.session.id not in sessions_of(leader)
        assert repeated.session.id in sessions_of(leader)


async def test_concurrent_repeated_open_requests_open_one_session() -> None:
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        opening = OpenSession(30_000, "n")
        first = await leader.call(opening, timeout=5)
        await leader.call(CloseSession(first.session), timeout=5)
        again = await asyncio.gather(*(leader.call(opening, timeout=5) for _ in range(5)))
        assert len({each.session for each in again}) == 1
        assert len(sessions_of(leader)) == 1


async def test_the_number_of_remembered_open_requests_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_service, "OPENINGS_KEPT", 3)
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        for number in range(6):
            await leader.call(OpenSession(30_000, str(number)), timeout=5)
        assert len(leader._services.sessions._openings) == 3
