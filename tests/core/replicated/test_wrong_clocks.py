"""``self.now`` follows a majority of the voters' clocks."""

import asyncio
from itertools import pairwise

import pytest

from core.replicated.trials import DAY, HOUR, YEAR, Trials
from raftkit_core.errors import BadRequest, RaftError, Unreachable
from raftkit_core.services.classes.dates import Dates
from raftkit_core.testing import Simulation

pytestmark = pytest.mark.virtual_time


async def leader_last(cluster):
    leader = await cluster.leader()
    return sorted(cluster.ids, key=lambda node: node == leader)


def date_of(cluster, node, seconds=2.5):
    return pytest.approx(cluster.clock_of(node).wall(), abs=seconds, rel=0)


async def let_lead(cluster, node):
    if (leader := await cluster.leader()) != node:
        await cluster.raft(leader).admin.transfer_leader(node)


@pytest.fixture
def readings(monkeypatch):
    """The node of each reading that is answered. A node in its ``errors`` raises that instead."""

    class Readings(list):
        errors = {}  # noqa: RUF012

    async def answer(self, request, timeout):
        if (error := found.errors.get(self._host.node_id)) is not None:
            raise error("no reading")
        found.append(self._host.node_id)
        return await original(self, request, timeout)

    found = Readings()
    original = Dates._answer
    monkeypatch.setattr(Dates, "_answer", answer)
    return found


async def test_a_clock_that_jumps_while_its_node_leads_fires_nothing_and_is_named(caplog):
    async with Simulation(0, 3, machine=Trials) as cluster:
        right, _, leader = await leader_last(cluster)
        await Trials(cluster).begin(30 * DAY)
        cluster.clock_of(leader).set_wall(YEAR)
        assert await Trials(cluster).begin(30 * DAY) == date_of(cluster, right)
        await cluster.run_for(3)
        assert await Trials(cluster).ended() == []
        health = await cluster.raft(right).admin.health()
        assert health.is_ok
        assert health.warnings == [f"the clock of {leader} is 31,536,000 s ahead of the others: see which is right"]
        assert caplog.text.count("s ahead of the other voters") == 1
        cluster.clock_of(leader).set_wall(-YEAR)
        await cluster.run_for(2)
        assert (await cluster.raft(right).admin.health()).warnings == []


@pytest.mark.slow
@pytest.mark.parametrize("error", [YEAR, -YEAR])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_wrong_clock_takes_over_from_a_crashed_leader(error, restarts):
    async with Simulation(0, 3, machine=Trials) as cluster:
        wrong, right, leader = await leader_last(cluster)
        await Trials(cluster).begin(30 * DAY)
        await cluster.run_for(1)  # the followers have read the clocks once
        cluster.clock_of(wrong).set_wall(error)
        cluster.crash(leader)
        if restarts:
            await cluster.restart(wrong)
        await cluster.run_for(3)
        await let_lead(cluster, wrong)
        assert await Trials(cluster.raft(wrong)).begin(5) == date_of(cluster, right)
        await cluster.run_for(7)
        assert await Trials(cluster).ended() == [0]


@pytest.mark.slow
async def test_a_crashed_voter_does_not_vote_with_a_clock_that_was_wrong_once():
    async with Simulation(0, 3, machine=Trials) as cluster:
        first, right, leader = await leader_last(cluster)
        cluster.clock_of(first).set_wall(YEAR)
        await cluster.run_for(12)
        cluster.crash(first)
        cluster.clock_of(leader).set_wall(YEAR)
        assert await Trials(cluster).begin() == date_of(cluster, right)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 4])
@pytest.mark.parametrize("error", [YEAR, -YEAR])
async def test_the_clocks_that_have_jumped_lose_a_tie(nodes, error):
    async with Simulation(0, nodes, machine=Trials) as cluster:
        await Trials(cluster).begin()
        await cluster.run_for(2)
        order = await leader_last(cluster)
        for node in order[nodes // 2 :]:
            cluster.clock_of(node).set_wall(error)
        assert await Trials(cluster).begin() == date_of(cluster, order[0])
        await cluster.restart(order[-1])
        await cluster.run_for(3)
        await let_lead(cluster, order[-1])
        assert await Trials(cluster).begin() == date_of(cluster, order[0])


@pytest.mark.slow
async def test_of_two_voters_that_start_together_the_earlier_date_wins():
    async with Simulation(0, 2, machine=Trials, faults=lambda sim: sim.clock_of("n1").set_wall(YEAR)) as cluster:
        await let_lead(cluster, "n1")
        assert await Trials(cluster).begin() == date_of(cluster, "n2")


@pytest.mark.slow
@pytest.mark.parametrize("error", [YEAR, -YEAR])
async def test_after_a_power_cut_two_voters_take_no_date_from_before_the_last_command(error):
    async with Simulation(0, 3, machine=Trials) as cluster:
        await Trials(cluster).begin(30 * DAY)
        await cluster.run_for(2)
        for node in cluster.ids:
            cluster.crash(node)
        cluster.clock_of("n1").set_wall(error)
        for node in "n1", "n2":
            await cluster.restart(node)
        await let_lead(cluster, "n1")
        assert await Trials(cluster).begin(30 * DAY) == date_of(cluster, "n2")


@pytest.mark.slow
async def test_a_wrong_clock_is_outvoted_once_others_vote():
    async with Simulation(0, 3, voters=1, machine=Trials) as cluster:
        cluster.clock_of("n1").set_wall(YEAR)
        assert await Trials(cluster).begin() == date_of(cluster, "n1")
        admin = cluster.raft("n1").admin
        for node in "n2", "n3":
            await admin.add_learner(node, cluster.address(node))
        assert await Trials(cluster.raft("n2")).date() == date_of(cluster, "n1")
        await cluster.raft("n1").change_membership(cluster.ids)
        assert await Trials(cluster).begin() == date_of(cluster, "n2")


@pytest.mark.slow
async def test_a_clock_that_stands_still_stops_neither_the_date_nor_calls_beside_a_silent_voter():
    async with Simulation(0, 3, machine=Trials) as cluster:
        silent, right, leader = await leader_last(cluster)
        await Trials(cluster).begin()
        cluster.isolate(silent)
        cluster.clock_of(leader)._stop_wall()
        for _ in range(30):
            await cluster.run_for(0.5)
            assert await Trials(cluster.raft(leader)).begin() == date_of(cluster, right, 3.5)


# --- right clocks give the dates that they show -----------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [1, *(pytest.param(count, marks=pytest.mark.slow) for count in (2, 3, 5))])
async def test_clocks_that_move_together_move_the_date_at_once(nodes):
    async with Simulation(0, nodes, machine=Trials) as cluster:
        await Trials(cluster).begin(30 * DAY)
        await cluster.run_for(2)
        for node in cluster.ids:
            cluster.clock_of(node).set_wall(31 * DAY)
        assert await Trials(cluster.raft((await leader_last(cluster))[0])).date() == date_of(cluster, "n1", 0.5)
        assert await Trials(cluster).begin() == date_of(cluster, "n1", 0.5)
        await cluster.run_for(2.5)
        assert len(await Trials(cluster).ended()) == 1
        assert (await cluster.raft("n1").admin.health()).warnings == []


@pytest.mark.slow
async def test_frozen_clocks_freeze_the_date():
    async with Simulation(0, 3, machine=Trials) as cluster:
        await Trials(cluster).begin()
        for node in cluster.ids:
            cluster.clock_of(node)._stop_wall()
        for _ in range(40):
            await cluster.run_for(0.37)
            assert await Trials(cluster).begin() == date_of(cluster, "n1", 0.001)
            assert await Trials(cluster.raft("n2")).date() == date_of(cluster, "n1", 0.001)


@pytest.mark.slow
async def test_a_silent_voter_delays_nothing():
    async with Simulation(0, 3, machine=Trials) as cluster:
        silent, other, leader = await leader_last(cluster)
        await Trials(cluster).begin()
        cluster.isolate(silent)
        for turn in range(10):
            await cluster.run_for(0.3 + turn * 0.3)
            for node in other, leader:
                cluster.clock_of(node).set_wall(HOUR)
            assert await Trials(cluster.raft(leader), timeout=0.5).begin() == date_of(cluster, leader, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("gap_seconds", [1.3, 2.7])
async def test_machines_that_are_resumed_one_by_one_have_the_date_of_their_clocks(step, gap_seconds):
    async with Simulation(0, 3, machine=Trials) as cluster:
        await Trials(cluster).begin()
        await cluster.run_for(2)
        order = (await leader_last(cluster))[::step]
        for node in order:
            cluster.pause(node)
            cluster.clock_of(node).set_wall(HOUR)
        resumed_at = cluster.clock_of("n1").wall()
        calls = []
        for node in order:
            cluster.resume(node)
            for _ in range(round(gap_seconds / 0.1)):
                calls.append(asyncio.create_task(Trials(cluster.raft(order[0])).begin()))
                await asyncio.sleep(0.1)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert min(each for each in results if not isinstance(each, RaftError)) >= resumed_at


@pytest.mark.slow
@pytest.mark.parametrize("errors", [(0, 1.2, 30), (0, 0, 2), (0, 30, 60), (0, 0, 0.7, 1.4, 30)])
async def test_the_date_does_not_step_back_while_no_clock_does(errors):
    async with Simulation(0, len(errors), machine=Trials) as cluster:
        for node, seconds in zip(await leader_last(cluster), errors, strict=True):
            cluster.clock_of(node)._set_rate(1)
            cluster.clock_of(node).set_wall(seconds)
        await cluster.run_for(12)
        dates = []
        for _ in range(120):
            dates.append(await Trials(cluster).begin())
            await asyncio.sleep(0.1)
        assert all(first <= second for first, second in pairwise(dates))


# --- readings ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_no_call_hangs_if_only_the_readings_fail(readings):
    readings.errors = dict.fromkeys(["n1", "n2", "n3"], Unreachable)
    async with Simulation(0, 3, machine=Trials) as cluster:
        assert await Trials(cluster).begin() == date_of(cluster, "n1")
        assert await Trials(cluster.raft((await leader_last(cluster))[0])).date() == date_of(cluster, "n1")


@pytest.mark.slow
async def test_beside_voters_that_give_no_reading_a_node_follows_its_own_clock(readings):
    """So it is with nodes of 0.1.25."""
    async with Simulation(0, 3, machine=Trials) as cluster:
        first, second, leader = await leader_last(cluster)
        readings.errors = dict.fromkeys([first, second], BadRequest)
        await Trials(cluster).begin()
        cluster.clock_of(leader).set_wall(DAY)
        assert await Trials(cluster, timeout=0.5).begin() == date_of(cluster, leader)


@pytest.mark.slow
async def test_a_wrong_clock_that_is_upgraded_first_does_not_spread(readings):
    async with Simulation(0, 3, machine=Trials) as cluster:
        wrong, right, _ = await leader_last(cluster)
        readings.errors = dict.fromkeys(cluster.ids, BadRequest)
        cluster.clock_of(wrong).set_wall(YEAR)
        for node in wrong, right:
            del readings.errors[node]
            await cluster.restart(node)
            await cluster.run_for(5)
        assert await Trials(cluster.raft(right)).date() == date_of(cluster, right)


@pytest.mark.slow
async def test_only_a_node_with_a_wrong_clock_reads_often(readings):
    async with Simulation(0, 3, machine=Trials) as cluster:
        await cluster.run_for(5)
        cluster.clock_of("n1").set_wall(DAY)
        await cluster.run_for(5)
        readings.clear()
        await cluster.run_for(30)
        assert 4 <= readings.count("n1") <= 6
        assert 25 <= readings.count("n2") <= 35


async def test_a_cluster_of_keys_reads_no_clocks(readings):
    async with Simulation(0, 3) as cluster:
        await cluster.leader()
        await cluster.run_for(1)
    assert readings == []
