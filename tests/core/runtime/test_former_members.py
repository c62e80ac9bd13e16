"""A node forgets the members that have left."""

import asyncio

import pytest

from raftkit_core.testing.cluster import memory_cluster

pytestmark = pytest.mark.virtual_time


async def test_the_late_error_of_a_former_member_is_forgotten_and_that_of_a_member_is_not():
    async with memory_cluster(3) as cluster:
        leader = await cluster.leader()
        absent = next(name for name in cluster.rafts if name != leader.id)
        await cluster.stop(absent)
        peers = leader._core.peers
        peers.failed("former", TimeoutError())
        await asyncio.sleep(10)
        assert list(peers.last_error) == [absent]
