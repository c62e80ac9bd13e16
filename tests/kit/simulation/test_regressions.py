"""Small tests of bugs that simulation has found."""

from typing import Any

import pytest

from raftkit_core.network.reply import Reply
from raftkit_core.testing import Simulation
from raftkit_core.types.messages import AppendEntriesRequest, Busy

pytestmark = pytest.mark.virtual_time


async def test_a_follower_that_was_busy_once_is_asked_again_without_a_new_write() -> None:
    """Regression test: the leader used to send no further probe after a follower had answered one with ``Busy``."""
    async with Simulation(seed=1, nodes=3) as sim:
        leader = await sim.settle()
        follower = next(node for node in sim.ids if node != leader)
        raft = sim.raft(follower)
        take = raft._service.append_entries
        refused: list[AppendEntriesRequest] = []

        def busy_once(request: AppendEntriesRequest, peer: Any) -> Any:
            if refused or not request.entries:
                return take(request, peer)
            refused.append(request)
            answer: Reply[Any] = Reply()
            answer.set_result(Busy(raft.store_id))
            return answer

        raft._service.append_entries = busy_once  # type: ignore[method-assign]
        await sim.client().put("a", "1", node=leader)
        await sim.run_for(0.01)  # the other follower may have answered first
        assert refused
        await sim.settle(timeout=5)
        assert sim.raft(follower).metrics().value.last_applied == sim.raft(leader).metrics().value.last_applied
        sim.check()
