"""Deploys and autoscaling of an application that has a node in each of its processes."""

import asyncio
import cProfile
from random import Random

import pytest
from msgspec.structs import replace
from piloted import piloted
from seeding import seeds

from raftkit_core import Replicated, command
from raftkit_core.admin.health import ClusterStatus, next_step, verdict, why_not_stop

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


class Shop(Replicated, name="shop/1", run_on="leader"):
    sales: int = 0

    @command
    def sell(self) -> int:
        self.sales += 1
        return self.sales


class WithNotes(Shop, name="shop/1", run_on="leader"):
    notes: dict[str, str]


async def seen(cluster):
    answers = {name: await raft.status() for name, raft in cluster.rafts.items()}
    return ClusterStatus(answers[cluster.newest.id], answers, {})


async def deploy(cluster, node, pause, **tags):
    await cluster.stop(node)
    await asyncio.sleep(pause)
    raft = await cluster.start(node, machine=WithNotes, join=[cluster.seed], tags=tags)
    await cluster.until(lambda: raft.joining is None)
    await asyncio.sleep(pause)
    assert not [name for name, each in cluster.rafts.items() if each.metrics().value.fatal]


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.thorough
async def test_ten_nodes_are_deployed_in_any_order(seed):
    random = Random(seed)
    async with piloted(10, zones="".join(random.choices("aabc", k=10)), machine=Shop) as cluster:
        assert await Shop(cluster.newest).sell() == 1
        for sales, node in enumerate(random.sample(sorted(cluster.rafts), 10), 2):
            tags = {"zone": random.choice("abcd"), "priority": random.choice("125")}
            await deploy(cluster, node, random.choice((0, 0.3, 3)), **tags)
            assert await WithNotes(cluster.raft(node)).sell() == sales


@pytest.mark.thorough
async def test_the_last_old_voter_may_stop_only_if_no_old_replica_would():
    async with piloted(machine=Shop) as cluster:
        await cluster.join("n4", vote="never")
        await Shop(cluster.newest).sell()
        for node in ("n1", "n2"):
            await asyncio.sleep(2)
            assert why_not_stop(await seen(cluster), node) is None
            await deploy(cluster, node, 2)
        assert "so n4 would stop too" in why_not_stop(await seen(cluster), "n3")
        assert why_not_stop(await seen(cluster), "n1") is None
        await cluster.join("n5")
        await asyncio.sleep(3)
        assert why_not_stop(await seen(cluster), "n3") is None
        await deploy(cluster, "n3", 2)
        assert "so n4 would stop too" in why_not_stop(await seen(cluster), "n5")
        await deploy(cluster, "n4", 2, vote="never")
        assert why_not_stop(await seen(cluster), "n5") is None


@pytest.mark.parametrize("transfers", [False, True])
@pytest.mark.thorough(unless="False")
async def test_a_stopped_replica_is_removed_and_returns_with_its_data(transfers):
    async with piloted() as cluster:
        await cluster.join("n4", "n5", "n6", vote="never")
        await cluster.becomes("n1 n2 n3", "n4 n5 n6")
        await cluster.pilot(admit=("n4", "n6"))
        await asyncio.sleep(1)
        store_id = cluster.raft("n4").store_id
        await cluster.stop("n4")
        if transfers:
            await cluster.newest.admin.transfer_leader()
        await asyncio.sleep(3)
        assert verdict(await seen(cluster))[0] == "healthy"
        await cluster.stop("n5")  # it could not return
        await cluster.kill("n6")  # it has not said goodbye
        await cluster.stays(7)
        await cluster.join("n4", vote="never")
        await cluster.becomes("n1 n2 n3", "n4 n5 n6")
        assert cluster.membership.nodes["n4"].store_id == store_id


@pytest.mark.thorough
async def test_64_members_are_admitted_and_a_stopped_standby_makes_room():
    async with piloted(64, voters=5) as cluster:
        await cluster.join("n65")
        await cluster.stays(2)
        await cluster.stop(cluster.membership.learner_ids[0])
        await cluster.until(lambda: "n65" in cluster.membership.nodes, 5)


async def test_the_work_for_a_verdict_is_not_cubic():
    def calls_for(count):
        members = [replace(own.members[0], id=f"n{number}", voter=number < 4) for number in range(1, count + 1)]
        peers = {
            each.id: replace(own.replication["n2"], last_error="no", last_contact_ms=None) for each in members[3::3]
        }
        answers = {each.id: replace(own, id=each.id, members=members, replication=peers) for each in members}
        with cProfile.Profile() as profile:
            assert "check the network" in next_step(ClusterStatus(answers["n1"], answers, {}))
        return sum(each.callcount for each in profile.getstats())

    async with piloted() as cluster:
        own = await cluster.raft("n1").status()
    assert calls_for(64) < 3 * calls_for(32)
