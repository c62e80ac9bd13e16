"""Nodes change the release of their state machine. Replicas stay equal, and releases that are too old do not start."""

from contextlib import nullcontext

import pytest

from raftkit_core.errors import LevelMismatch, LevelTooLow
from raftkit_core.testing import InvariantBroken, Simulation
from raftkit_core.testing.simulation.sim_machine import Release1, Release2, Release3
from selftest.mutants import applied
from selftest.nodes.run import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
async def test_a_node_can_be_rolled_back_only_until_the_level_has_risen() -> None:
    async with Simulation(seed=1, machine=Release1) as sim:
        leader = await sim.settle()
        one, other = (node for node in sim.ids if node != leader)
        await sim.client().put("a", "1", node=leader)
        for release in (Release2, Release1, Release2):
            await sim.restart(one, machine=release)
            await sim.client().put("a", "2", node=one)
            await sim.settle()
            sim.check()
        with pytest.raises(LevelTooLow):
            await sim.client().put_counted("a", "3", node=one)

        await sim.restart(other, machine=Release2)
        await sim.restart(leader, machine=Release2)
        await sim.eventually(lambda: sim.oracle.levels.reached == 2, "level 2")
        await sim.client().put_counted("a", "3", node=one)
        await sim.settle()
        with pytest.raises(LevelMismatch, match="kv/1 is at level 2, this code knows up to 1"):
            await sim.restart(one, machine=Release1)

        await sim.client().put("a", "4", node=await sim.leader())
        await sim.restart(one, machine=Release3)
        await sim.settle()
        assert {sim.machine(node).get_state().count for node in sim.ids} == {1}  # type: ignore[attr-defined]
        sim.check()


@pytest.mark.virtual_time
@pytest.mark.parametrize("planted", ["", "machine-ignores-the-level", "results-as-the-code-has-them"])
async def test_a_difference_between_releases_side_by_side_is_noticed(planted: str) -> None:
    with applied(planted) if planted else nullcontext():
        async with Simulation(seed=1, machine=Release1) as sim:
            leader = await sim.settle()
            newer = next(node for node in sim.ids if node != leader)
            await sim.restart(newer, machine=Release3)
            await sim.client().put_once("a", "1")
            await sim.settle()
            with pytest.raises(InvariantBroken, match="S12") if planted else nullcontext():
                sim.check()


@pytest.mark.thorough
def test_a_run_with_upgrades_and_rollbacks_raises_the_level_without_a_violation() -> None:
    report = run_seed(0, "upgrades", seconds=5.0)
    assert report.violation is None
    assert report.coverage["release.newer"]
    assert report.coverage["release.older"]
    assert report.coverage["level.raised_to_3"]
