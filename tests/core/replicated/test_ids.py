"""``new_id`` gives long ids that grow."""

import pytest

from raftkit_core import Replicated, command
from raftkit_core.testing.cluster import memory_cluster


class Ids(Replicated, name="ids/1"):
    @command
    def next_id(self) -> int:
        return self.new_id()


@pytest.mark.virtual_time
async def test_ids_have_twelve_digits_and_grow_across_leaders():
    async with memory_cluster(3, machine=Ids) as cluster:
        leader = await cluster.leader()
        first = await Ids(leader).next_id()
        assert await Ids(leader).next_id() == first + 1
        await leader.transfer_leader()
        later = await Ids(leader).next_id()
    assert 10**11 < first + 1 < later < 10**12
