"""A read round asks only a quorum, and a follower that stalls then costs a read one tick at most."""

import pytest

from raftkit_core import Config
from raftkit_core.testing import Simulation

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TICK = Config().heartbeat_interval_ms / 1000 / 5
ONE_WAY = 0.0005


@pytest.mark.parametrize("has_ticks", [True, False])
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.thorough(unless="3-False")
async def test_a_follower_that_stalls_delays_a_read_by_one_tick_at_most(nodes, has_ticks):
    async with Simulation(seed=1, nodes=nodes, config=Config()) as sim:
        leader = await sim.settle()
        raft = sim.raft(leader)
        sim.hub.weather.latency = (ONE_WAY / 2, ONE_WAY)
        slowest = 0.0
        for follower in sorted(set(sim.ids) - {leader}) * 4:
            await sim.run_for(0.5)
            for _ in range(3):
                await raft.kv_get("key")
            raft.runtime_config().tick(has_ticks)
            sim.pause(follower)
            for _ in range(30):
                began = sim.now
                await raft.kv_get("key")
                slowest = max(slowest, sim.now - began)
            sim.resume(follower)
            raft.runtime_config().tick(True)
        if has_ticks:
            assert 2 * ONE_WAY < slowest <= TICK + 2 * ONE_WAY, "some follower was in the quickest quorum"
        else:
            assert slowest <= 2 * ONE_WAY
