"""A second process on a copy of a node's disk: one of the two stops, and no acknowledged write is lost."""

import pytest

from raftkit_core.errors import LogReversion, StoreInUse
from raftkit_core.testing import InvariantBroken, Simulation
from raftkit_core.testing.simulation.sim_disk import copy_of
from selftest.mutants import applied

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def with_a_follower(sim: Simulation) -> tuple[str, str]:
    """The leader and a follower, after a write that both have."""
    leader = await sim.settle()
    await sim.client().put("a", "1", node=leader)
    await sim.settle()
    return leader, next(node for node in sim.ids if node != leader)


async def test_a_copy_does_not_start_while_its_original_answers() -> None:
    async with Simulation(seed=1) as sim:
        leader, node = await with_a_follower(sim)
        with pytest.raises(StoreInUse, match=f"the store of {node} is in use"):
            await sim.copy(node)
        assert sim.running == sim.ids
        await sim.client().put("a", "2", node=leader)
        await sim.settle()
        sim.check()


@pytest.mark.claim("rule-one-process-speaks", "fault-D20")
@pytest.mark.parametrize(("fault", "takes_address"), [("pause", False), ("isolate", False), ("isolate", True)])
async def test_only_one_process_remains_when_a_node_returns_while_its_copy_runs(
    fault: str, takes_address: bool
) -> None:
    async with Simulation(seed=2) as sim:
        leader, node = await with_a_follower(sim)
        getattr(sim, fault)(node)
        await sim.copy(node, takes_address=takes_address)
        assert sim.is_up(copy_of(node))
        await sim.client().put("a", "2", node=leader)
        await sim.settle()
        assert sim.running == sim.ids
        assert not sim.is_up(copy_of(node))
        assert await sim.client().get("a") == b"2"
        sim.check()


@pytest.mark.claim("fault-D20")
@pytest.mark.thorough
async def test_a_copy_that_lacks_what_its_original_acknowledges_retires_their_store() -> None:
    async with Simulation(seed=2) as sim:
        leader, node = await with_a_follower(sim)
        sim.pause(node)
        await sim.copy(node, takes_address=True)
        await sim.client().put("a", "2", node=leader)
        with pytest.raises(LogReversion, match=f"the store of {node} is retired"):
            await sim.settle()  # the leader's connection still reaches the original
        assert await sim.client().get("a", node=leader) == b"2"
        sim.check()


@pytest.mark.thorough
async def test_two_running_processes_of_one_store_are_a_violation() -> None:
    with applied("copy-gets-votes"):
        async with Simulation(seed=3) as sim:
            _, node = await with_a_follower(sim)
            sim.pause(node)
            await sim.copy(node)
            await sim.settle()
            with pytest.raises(InvariantBroken, match="S32"):
                sim.check()
