"""Slow queries starve neither writes nor other queries."""

import asyncio
import threading
import time

import pytest

from raftkit_core.errors import Overloaded, WaitTimeout
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.testing.cluster import memory_cluster, outcome
from raftkit_core.util import loop_thread


@pytest.mark.slow
async def test_queries_leave_threads_for_others_and_do_not_start_for_nobody(monkeypatch):
    monkeypatch.setattr(loop_thread, "POOL_THREADS", 2)
    may_end = threading.Event()
    begun = []
    async with memory_cluster(2) as cluster:
        busy, other = cluster.raft("n1"), cluster.raft("n2")
        slow = asyncio.gather(*(busy.read(lambda _: in_thread(may_end.wait, 20), "stale", timeout=20) for _ in "ab"))
        await asyncio.sleep(0.05)
        with pytest.raises(WaitTimeout):
            await busy.read(lambda _: in_thread(begun.append, "late"), "stale", timeout=0.05)
        await in_thread(begun.append, "apply")
        await other.read(lambda _: in_thread(begun.append, "other node"), "stale")
        may_end.set()
        assert await slow == [True, True]
        await busy.read(lambda _: in_thread(begun.append, "patient"), "stale")
    assert begun == ["apply", "other node", "patient"]


@pytest.mark.slow
@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop])  # its clock runs while a query blocks
async def test_blocking_queries_take_turns_with_writes_and_late_ones_do_not_start():
    runs = []

    def report(machine):
        time.sleep(0.01)  # blocks the event loop on purpose, as a query that computes does
        runs.append(machine)

    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        reports = asyncio.gather(*(outcome(raft.read(report, "stale", timeout=2)) for _ in range(300)))
        await asyncio.sleep(0)
        await raft.kv_put("k", b"")
        await raft.kv_get("k")
        assert len(runs) < 50
        refused = sum(isinstance(each, Overloaded) for each in await reports)
        assert refused == 300 - len(runs) >= 100


@pytest.mark.virtual_time
@pytest.mark.parametrize("usual_seconds", [0.1, 4])
async def test_queries_that_time_out_by_themselves_set_no_limit(usual_seconds):
    async with memory_cluster(1) as cluster:
        raft = await cluster.leader()
        calls = []
        for seconds in [usual_seconds, 60] * 100:
            calls.append(asyncio.create_task(outcome(raft.read(lambda _, s=seconds: asyncio.sleep(s), timeout=5))))
            await asyncio.sleep(0.1)
        assert [type(each) for each in await asyncio.gather(*calls)] == [type(None), WaitTimeout] * 100
