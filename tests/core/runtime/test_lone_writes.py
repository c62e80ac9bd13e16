"""A write that no other will join is appended without waiting for the next iteration of the event loop."""

import asyncio

import pytest

from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.inside import Inside
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


async def test_writes_that_arrive_singly_are_appended_at_once():
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        cluster.hub.latency = 0.001
        log = Inside(leader).engine.state.log
        appended = []
        for _ in range(10):
            before = log.last_index
            written = leader._writes.write_here(Put("key", b"value"), 5, None)
            appended.append(log.last_index - before)
            await written
            await asyncio.sleep(0.003)
        assert appended[3:] == [1] * 7
