"""Client requests and reports of finished I/O share the iterations of the node's loop."""

import pytest

from raftkit_core.runtime.inbox import Balancer
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.kv import Put

pytestmark = pytest.mark.virtual_time


async def test_every_message_of_a_full_inbox_is_handled() -> None:
    async with memory_cluster(1) as cluster:
        leader = await cluster.leader()
        share = Balancer().requests
        futures = [leader.client_write_ff(Put(f"k{number}", b"v")) for number in range(3 * share + 1)]
        indexes = [(await future).log_id.index for future in futures]
        assert indexes == list(range(indexes[0], indexes[0] + len(futures)))


def test_the_balancer_gives_more_to_the_busy_side_but_never_everything() -> None:
    balancer = Balancer(1600)
    start = balancer.requests
    balancer.rebalance(requests=start, reports=0)
    assert balancer.requests > start
    for _ in range(1000):
        balancer.rebalance(requests=balancer.requests, reports=0)
    assert balancer.requests <= 800
    for _ in range(1000):
        balancer.rebalance(requests=0, reports=balancer.reports)
    assert balancer.requests == 1
