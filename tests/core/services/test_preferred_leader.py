"""The sound voter with the highest priority leads. ``--seeds 0:300`` runs more seeds."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from random import Random

import pytest
from leader_jobs import JobLog
from piloted import CONFIG, POLICY, piloted
from seeding import seeds
from tills import Till, install

from raftkit_core.errors import BadRequest, ConfigError, NotFound, RaftError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.testing import Simulation
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SEEDS = seeds(4)


class Noting(Till):
    notes: list[str]


def priority(raft, node_id):
    return raft.metrics().value.membership.membership.nodes[node_id].priority


def term(raft):
    return raft.metrics().value.vote.term


@asynccontextmanager
async def preferring(machine=Till, **priorities):
    jobs = JobLog()
    async with memory_cluster(3, machine=machine, config=CONFIG, services=[jobs.service]) as cluster:
        for node_id, value in priorities.items():
            await cluster.raft("n2").admin.set_priority(node_id, value)
        yield cluster, jobs


@pytest.mark.parametrize("machine", [Till, KvStateMachine])
@pytest.mark.thorough(unless="Till")
async def test_the_preferred_voter_takes_over_once_it_is_stable_also_after_a_manual_transfer(machine):
    async with preferring(machine, n2=2, n3=5) as (cluster, jobs):
        for _ in range(2):
            await asyncio.sleep(9)
            jobs.check("n1")
            await asyncio.sleep(15)
            jobs.check("n3")
            await cluster.raft("n3").transfer_leader("n1")


@pytest.mark.parametrize("preferred", ["n2", "n3"])
async def test_a_stopping_leader_hands_over_by_priority(preferred):
    async with preferring(n1=9, **{preferred: 2}) as (cluster, _):
        await cluster.stop("n1")
        assert (await cluster.leader()).id == preferred


async def test_priority_zero_wins_with_the_longest_log_and_hands_over_without_beginning_the_job():
    async with preferring(n3=0) as (cluster, jobs):
        await cluster.kill("n2")
        await Till(cluster.raft("n1")).sell()
        await cluster.kill("n1")
        await cluster.start("n2")
        await asyncio.sleep(5)
        assert [each.leader_id for each in jobs.begun] == ["n1", "n2"]


@pytest.mark.thorough
async def test_the_last_old_node_of_a_deploy_leads_and_runs_the_job_even_with_priority_zero():
    async with preferring(n1=5, n3=0) as (cluster, jobs):
        await Till(cluster.raft("n1")).sell()
        for node_id in ("n1", "n2"):
            await install(cluster, node_id, Noting)
        await asyncio.sleep(8)
        before = term(cluster.raft("n3"))
        await asyncio.sleep(30)
        jobs.check("n3")
        assert term(cluster.raft("n3")) == before
        await install(cluster, "n3", Noting)
        await asyncio.sleep(15)
        jobs.check("n1")


@pytest.mark.thorough
async def test_a_node_that_keeps_failing_as_leader_waits_longer_each_time_until_it_has_lasted():
    async with preferring(n1=2, n3=5) as (cluster, _):
        times = []
        for lasts in (1, 1, 1, 130, 1):
            await cluster.raft("n3").wait(200).current_leader("n3")
            times.append(asyncio.get_running_loop().time())
            await asyncio.sleep(lasts)
            await install(cluster, "n3", Till)
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([20, 40, 80, 141], abs=2)


async def test_a_command_overrides_the_tag_across_restarts_until_it_is_reset():
    async with preferring() as (cluster, _):
        raft = cluster.raft("n1")
        await install(cluster, "n3", Till, tags={"priority": "0"})
        await asyncio.sleep(2)
        assert priority(raft, "n3") == 0
        await raft.admin.set_priority("n3", 7)
        await install(cluster, "n3", Till, tags={"priority": "3"})
        await asyncio.sleep(2)
        assert priority(raft, "n3") == 7
        await raft.admin.set_priority("n3", None)
        assert priority(raft, "n3") == 3


async def test_wrong_priorities_are_refused():
    async with preferring() as (cluster, _):
        for wrong in (-1, 101, True, "2", 1.0):
            with pytest.raises(BadRequest, match="0 to 100"):
                await cluster.raft("n2").admin.set_priority("n1", wrong)
        with pytest.raises(NotFound):
            await cluster.raft("n2").admin.set_priority("n9", 1)
        with pytest.raises(ConfigError, match="0 to 100"):
            await cluster.start("n4", tags={"priority": "high"})


async def test_autopilot_keeps_a_set_priority_and_a_leaving_node_does_not_take_over():
    async with piloted() as cluster:
        await cluster.raft("n1").admin.set_priority("n1", 5)
        await cluster.raft("n1").admin.set_priority("n3", 5)
        await cluster.kill("n3")
        await cluster.join("n3", zone="b")
        await asyncio.sleep(12)
        assert (cluster.membership.nodes["n3"].tags["zone"], priority(cluster.newest, "n3")) == ("b", 5)
        await cluster.raft("n3").leave()
        await cluster.raft("n1").admin.set_priority("n1", 1)
        await cluster.stays(4)
        assert term(cluster.newest) == 1


async def disturb(sim, random, priorities):
    """Take one random step. Any call may fail, because the last step may have left no leader."""
    node, leader = random.choice(sim.ids), await sim.leader(60)
    step = random.choice(["transfer", "dead target", "late request", "partition", "outage", "priority"])
    with suppress(RaftError):
        await Till(sim.raft(leader)).sell()
        if step == "priority":
            priorities[node] = random.randrange(4)
            await sim.raft(leader).admin.set_priority(node, priorities[node])
        elif step == "partition":
            sim.isolate(leader)
        elif step == "outage":
            sim.crash(node)
            await sim.run_for(10)  # autopilot replaces it
        elif node != leader:
            await sim.run_for(random.choice([0, 0.3]))
            if step == "dead target":
                sim.crash(node)
            elif step == "late request":
                sim.hold(leader, node)
            await sim.raft(leader).transfer_leader(node)
    await sim.run_for(3 * random.random())
    sim.heal()
    if node not in sim.running:
        await sim.restart(node)
    await sim.run_for(random.choice([0, 1, 1, 11]))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough
async def test_after_faults_and_a_deploy_the_preferred_voter_leads_for_good_and_alone_runs_the_job(seed, caplog):
    random, jobs = Random(seed), JobLog()
    sim = Simulation(seed, 4, voters=3, machine=Till, config=CONFIG, services=[jobs.service])
    priorities = {node: random.randrange(4) for node in sim.ids}
    sim.hub.names["seed"] = list(sim.ids)
    sim.processes.joining = {
        node: ([sim.address("seed").peer], {"priority": str(priorities[node])}) for node in sim.ids
    }
    async with sim:
        await sim.raft(await sim.leader()).set_autopilot(POLICY)
        await sim.run_for(4)
        for node in random.sample(sim.ids, 4):
            await disturb(sim, random, priorities)
            await sim.restart(node, machine=Noting)
            await sim.run_for(1)
        await disturb(sim, random, priorities)
        await sim.settle(60)
        await sim.run_for(5)

        def preferred_leader():
            if (leader := sim.leader_now()) is None or jobs.running != [leader]:
                return None
            voters = sim.effective(leader).membership.voter_ids
            return leader if priorities[leader] == max(map(priorities.get, voters)) else None

        leader = await sim.eventually(preferred_leader, "the job on the preferred voter", 180)
        # No later election hides the effects of this failed transfer.
        sim.hold(leader, target := random.choice(sorted({*sim.effective(leader).membership.voter_ids} - {leader})))
        with suppress(RaftError):
            await sim.raft(leader).transfer_leader(target, timeout=3 * random.random())
        sim.heal()
        await sim.run_for(3)
        leader = await sim.eventually(preferred_leader, "the job after a failed transfer", 180)
        before = term(sim.raft(leader)), len(jobs.begun)
        await sim.run_for(25)
        assert (term(sim.raft(leader)), len(jobs.begun)) == before
        jobs.check(leader)
        await Till(sim).sell()
        sim.check()
    assert not [text for text in caplog.messages if text.startswith("the job")], "no job has stopped its node"
