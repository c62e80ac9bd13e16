"""A cancelled task leaves no job, waiter, session, lock or watch behind, even if each of its awaits is cancelled."""

import asyncio
from contextlib import aclosing

import pytest
from connections import connected, each_connection, on_node
from mailer import Mailer

from raftkit_core.recipes import QueueCounts
from raftkit_core.testing.inside import Inside
from raftkit_core.util import tasks
from raftkit_core.util.lasting_watch import LastingWatch
from raftkit_http import Client

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _patience_with_a_slow_machine(monkeypatch):
    monkeypatch.setattr(tasks.clean_up, "__defaults__", (60,))
    monkeypatch.setattr("raftkit_core.recipes.work_queue.WITHDRAW_SECONDS", 60)


async def cancel_inside(canceller, block):
    """Cancel ``block(stay)`` while it awaits ``stay()``."""

    async def stay():
        inside.set()
        await asyncio.Event().wait()

    inside = asyncio.Event()
    task = canceller.start(block(stay))
    await inside.wait()
    await canceller.end(task)
    assert task.cancelled()


async def count_sessions(cluster):
    return (await on_node(cluster.nodes["n1"], lambda raft: raft.list_sessions())).total


@each_connection("leader", "follower", "Client", "Client+retries", "SyncClient", "SyncRaft")
@pytest.mark.thorough(keep_one_in=3)
async def test_a_cancelled_take_leaves_no_waiter_and_gives_its_job_back(kind, canceller):
    async with connected(kind, Mailer) as cluster:
        jobs = Mailer(cluster.handle).jobs
        taking = canceller.start(jobs.take())
        await jobs.counts().until(lambda counts: counts.waiting)
        await canceller.end(taking)
        assert (await jobs.counts()).waiting == 0

        for steps in range(1, 6):
            await jobs.put("job", max_attempts=1)
            taking = await canceller.end_after(steps, jobs.take())
            if taking.cancelled():
                assert await jobs.counts() == QueueCounts(1, 0, 0, 0, 0)
            job = await jobs.take() if taking.cancelled() else taking.result()
            assert (job.attempt, await jobs.ack(job.receipt)) == (1, True)


@each_connection("leader", "follower", "Client")
@pytest.mark.thorough(keep_one_in=2)
async def test_a_cancelled_block_closes_its_session(kind, canceller):
    async def entered(stay):
        async with cluster.handle.open_session():
            await stay()

    async def closed_by_hand(stay):
        session = await cluster.handle.open_session()
        try:
            await stay()
        finally:
            await session.close()

    async with connected(kind) as cluster:
        for block in entered, closed_by_hand:
            await cancel_inside(canceller, block)
            assert await count_sessions(cluster) == 0


@each_connection("leader", "follower", "Client")
@pytest.mark.thorough(keep_one_in=2)
async def test_a_lock_is_free_when_its_cancelled_block_has_ended(kind, canceller):
    async def block(stay):
        async with cluster.handle.lock("report"):
            await stay()

    async with connected(kind) as cluster:
        await cancel_inside(canceller, block)
        assert len(Inside(cluster.nodes["n1"]).places) == 0


async def test_a_cancelled_client_closes_all_its_sessions(canceller):
    async def block(stay):
        async with Client([cluster.addresses["n1"].peer], retry_writes=True) as client:
            await client.kv_put("k", b"v")
            await client.open_session()
            await client.lock("report").acquire()
            async with client.elect("cleaner"):
                assert await count_sessions(cluster) == 3
                await stay()

    async with connected("leader") as cluster:
        await cancel_inside(canceller, block)
        assert await count_sessions(cluster) == 1, "only that of the lock which was never released"


@each_connection("Client", "SyncClient")
@pytest.mark.thorough(unless="scope-Client")
async def test_a_cancelled_block_closes_its_watch(kind, canceller, monkeypatch):
    async def block(stay):
        async with aclosing(Mailer(cluster.handle).count().watch()) as counts:
            await anext(counts)
            await stay()

    async def batches():
        try:
            yield [0]
        finally:
            await asyncio.sleep(0.01)
            closed.append(True)

    closed = []
    monkeypatch.setattr(Client, "watch_query", lambda *_, **__: LastingWatch(batches))
    async with connected(kind, Mailer) as cluster:
        await cancel_inside(canceller, block)
        assert closed
