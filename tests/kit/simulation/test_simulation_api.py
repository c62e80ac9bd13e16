"""The public methods of ``Simulation``."""

import pytest

from raftkit_core import Replicated, command
from raftkit_core.errors import QuorumNotEnough, RaftError
from raftkit_core.testing import InvariantBroken, Simulation
from raftkit_core.testing.linearizability import judging
from raftkit_core.testing.simulation import sim_checks
from raftkit_core.types.kv import KeyValue

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
async def test_a_cluster_keeps_its_data_when_leaders_are_isolated_and_crash() -> None:
    async with Simulation(seed=1, nodes=5) as sim:
        client = sim.client("c1")
        first = await sim.leader()
        await client.put("a", "1")
        sim.isolate(first)
        second = await sim.leader()
        assert second != first
        await client.cas("a", "1", "2", node=second)
        sim.heal()
        sim.crash(second)
        third = await sim.leader()
        assert third != second
        await sim.restart(second)
        assert await client.get("a") == b"2"
        await sim.run_for(2)
        sim.check()
        assert len(sim.history.operations) == 3
        assert sim.checked["linearizability"] == 3


class Tally(Replicated, run_on="leader"):
    count: int

    @command
    def add(self) -> None:
        self.count += 1


@pytest.mark.parametrize(("nodes", "compared"), [(1, {}), (3, {"results": 5, "states": 3})])
@pytest.mark.slow
async def test_only_the_checks_that_had_something_to_judge_are_reported(nodes: int, compared: dict[str, int]) -> None:
    async with Simulation(nodes=nodes, machine=Tally) as sim:
        for _ in range(5):
            await Tally(sim).add()
        leader = await sim.settle()
        sim.check()
        sim.check()  # a second look at the same state is no comparison
        assert sim.checked == {"log": sim.inside(leader).applied.index + 1, **compared}
        assert str(sim.judged()).startswith("nothing was checked")


async def test_a_crash_before_the_start_says_how_to_start() -> None:
    with pytest.raises(KeyError, match=r"n1 does not run; .* await sim\.leader\(\)"):
        Simulation().crash("n1")


async def test_a_paused_leader_is_replaced_and_follows_when_it_wakes() -> None:
    async with Simulation(seed=2, nodes=3) as sim:
        first = await sim.leader()
        sim.pause(first)
        assert sim.is_paused(first)
        second = await sim.leader()
        assert second != first
        await sim.client().put("a", "1", node=second)
        sim.resume(first)
        await sim.run_for(2)
        assert sim.raft(first).current_leader() == second
        sim.check()


@pytest.mark.slow
@pytest.mark.thorough
async def test_the_minority_side_of_a_partition_writes_nothing() -> None:
    async with Simulation(seed=3, nodes=5) as sim:
        first = await sim.leader()
        others = [node for node in sim.ids if node != first]
        sim.partition({first, others[0]}, set(others[1:]))
        await sim.run_for(3)
        with pytest.raises(RaftError) as refused:
            await sim.client().put("a", "1", node=first, timeout=1)
        assert isinstance(refused.value, QuorumNotEnough)
        assert await sim.leader() in others[1:]
        sim.heal()
        await sim.run_for(2)
        sim.check()


@pytest.mark.slow
async def test_a_one_way_cut_from_the_leader_to_a_follower_causes_no_election() -> None:
    async with Simulation(seed=4, nodes=3) as sim:
        leader = await sim.leader()
        follower = next(node for node in sim.ids if node != leader)
        sim.cut(leader, follower)
        await sim.run_for(5)
        assert await sim.leader() == leader, "pre-vote: a node that hears nobody deposes nobody"
        assert sim.raft(leader).metrics().value.current_term == 1
        sim.check()


@pytest.mark.slow
async def test_a_wiped_node_is_not_a_voter_any_more() -> None:
    async with Simulation(seed=5, nodes=3) as sim:
        leader = await sim.leader()
        await sim.client().put("a", "1")
        victim = next(node for node in sim.ids if node != leader)
        sim.wipe(victim)
        await sim.restart(victim)
        await sim.run_for(3)
        assert await sim.client().get("a", node=leader) == b"1"
        assert sim.raft(victim).metrics().value.last_applied is None
        sim.check()


async def test_a_history_that_is_wrong_or_too_long_to_judge_is_no_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Simulation(seed=6, nodes=1) as sim:
        await sim.leader()
        await sim.client().put("a", "1")
        sim.check()
        invented = sim.history.call("liar", "get", "a", now=sim.now)
        invented.ok(sim.now + 1, KeyValue(key="a", value=b"2", revision=9))
        with pytest.raises(InvariantBroken, match="S21"):
            sim.check()
    async with Simulation(seed=7, nodes=1) as sim:
        await sim.leader()
        for number in range(3):
            await sim.client().cas("a", None if number == 0 else "1", "1")
        monkeypatch.setattr(judging, "explains", lambda operations, durable: False)
        monkeypatch.setattr(sim_checks, "SEARCH_BUDGET", 1)
        with pytest.raises(InvariantBroken, match="S21 undecided"):
            sim.check()
