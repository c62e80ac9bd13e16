"""No election waits for a node that cannot help, or for one that need not."""

import asyncio
from contextlib import suppress

import pytest
from waiting import eventually

from raftkit_core.errors import RaftError
from raftkit_core.testing import Simulation

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def with_latency(sim):
    for node in sim.ids:
        sim.disk(node).at_once = 0.0
        sim.disk(node).latency = (0.002, 0.008)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.thorough(keep_one_in=3)
async def test_a_voter_whose_disk_hangs_does_not_delay_the_others(seed):
    async with Simulation(seed, 3, faults=with_latency) as sim:
        leader = await sim.leader()
        await sim.run_for(1)
        sim.disk(max(each for each in sim.ids if each != leader)).hung = True
        sim.crash(leader)
        await asyncio.sleep(10)
        await sim.restart(leader)
        await sim.raft(leader).kv_put("key", b"", timeout=2.4)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.thorough(keep_one_in=2)
async def test_slow_disks_elect_within_three_writes(seed, caplog):
    """An election timer that is overdue behind a slow write is no pause of the process, and must not hide the write."""
    async with Simulation(seed, 3, faults=with_latency) as sim:
        leader = await sim.leader()
        await sim.run_for(1)
        for node in sim.ids:
            sim.disk(node).latency = (1.8, 1.8)
        sim.crash(leader)
        await eventually(lambda: any(sim.raft(node).is_leader for node in sim.running), 1.2 + 3 * 1.8)
        assert "a pause of the process" not in caplog.text


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.thorough(unless="^2$")
async def test_a_learner_ends_the_stall_after_an_abandoned_promotion_and_starts_no_job(seed):
    async def job():
        async with sim.raft("n4").leadership(timeout=60):
            started.append(sim.now)

    started = []
    async with Simulation(seed, 4, voters=3, faults=with_latency) as sim:
        first = await sim.leader()
        await sim.run_for(2)
        await sim.raft(first).add_learner("n4", sim.address("n4"))
        await sim.run_for(1)
        waiting = asyncio.create_task(job())
        sim.isolate(first)
        promotion = asyncio.create_task(sim.raft(first).change_membership(sim.ids, force=True, timeout=1))
        others = {each for each in sim.voters if each != first}
        while not (leaders := [each for each in others if sim.raft(each).is_leader]):  # noqa: ASYNC110 - no event is that early
            await asyncio.sleep(0.0005)
        (third,) = others - {leaders[0]}
        sim.cut(leaders[0], third)
        await asyncio.sleep(0.05)
        sim.crash(leaders[0])
        with suppress(RaftError):
            await promotion
        await sim.restart(first)
        sim.heal()

        await sim.raft(third).kv_put("key", b"", timeout=5)
        await eventually(lambda: sim.leader_now() in (first, third), 2)
        assert "n4" in sim.oracle.leaders.values()
        assert started == []
        waiting.cancel()
        await asyncio.wait([waiting])
