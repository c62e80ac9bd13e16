"""Autopilot with faults that only the simulator has: hung disks and paused processes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
from msgspec.structs import replace
from piloted import CONFIG, POLICY

from raftkit_core.errors import RaftError
from raftkit_core.testing import Simulation
from raftkit_core.types.kv import Put

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@asynccontextmanager
async def with_standby(**settings) -> AsyncIterator[tuple[Simulation, str, str]]:
    """Yield a cluster of three voters and the standby n4, its leader and another voter."""

    def joining(sim: Simulation) -> None:
        sim.processes.joining = {"n4": ([sim.address("n1").peer], {})}

    async with Simulation(1, 4, voters=3, config=replace(CONFIG, **settings), faults=joining) as sim:
        leader = await sim.leader()
        await sim.raft(leader).set_autopilot(replace(POLICY, replace_after_ms=4000))
        await sim.eventually(lambda: sim.raft("n4").joining is None, "the standby")
        yield sim, leader, max({"n1", "n2", "n3"} - {leader})
        sim.check()


@pytest.mark.parametrize("unflushed_bytes", [2**20, 2**26], ids=["it answers that it is busy", "it answers heartbeats"])
@pytest.mark.thorough(unless="it answers that it is busy")
async def test_a_voter_with_a_hung_disk_is_replaced(unflushed_bytes: int) -> None:
    async with with_standby(max_unflushed_bytes=unflushed_bytes, max_entry_bytes=2**20) as (sim, leader, hung):
        sim.disk(hung).hung = True
        for number in range(16):
            with suppress(RaftError):
                await sim.write(Put("key", bytes(400_000 if number < 4 else 1)))
            await asyncio.sleep(0.5)
        assert sim.effective(leader).membership.learner_ids == (hung,)


async def test_a_pause_of_the_leader_does_not_count_as_silence_of_a_voter() -> None:
    async with with_standby() as (sim, leader, silent):
        others = {"n1", "n2", "n3"} - {leader, silent}
        sim.raft(others.pop()).runtime_config().elect(False)
        sim.crash(silent)
        sim.pause(leader)
        await asyncio.sleep(5)
        sim.resume(leader)
        await asyncio.sleep(3.5)
        assert sim.effective(leader).membership.learner_ids == ("n4",)
        await sim.eventually(lambda: sim.effective(leader).membership.learner_ids == (silent,), "the swap")
