"""In a rolling deploy with a migration, each call meets data of its own release, or has no effect."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest
from euros_and_cents import Cents, Euros

from raftkit_core import Replicated, command, migration, query
from raftkit_core.admin.health import ClusterStatus, class_warnings
from raftkit_core.errors import Overloaded, QuorumNotEnough, RaftError
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import Simulation

pytestmark = pytest.mark.virtual_time

UNFINISHED = r"migration 1, to_cents\(\), is pending until all nodes have this release"


async def leader_last(cluster):
    leader = await cluster.leader()
    return sorted(cluster.ids, key=lambda node: node == leader)


async def deploy(cluster, release, *nodes):
    for node in nodes:
        await cluster.restart(node, machine=release)
        await cluster.run_for(3)


async def test_calls_of_the_new_class_wait_for_the_end_of_the_deploy():
    async with Simulation(0, 3, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        first, *others = await leader_last(cluster)
        await deploy(cluster, Cents, first)
        raft = cluster.raft(first)
        shop = Cents(raft, timeout=0.5)
        calls = [
            shop.set_price("plain", 300),
            Cents(await raft.open_session(), timeout=0.5).set_price("in a session", 300),
            shop.price("bolt"),
            Cents(raft, consistency="stale", timeout=0.5).price("bolt"),
            shop.price("bolt").until(),
        ]
        for call in calls:
            with pytest.raises(Overloaded, match=UNFINISHED) as refused:
                await call
            assert refused.value.outcome == "not_applied"
        command = machine_type(Cents).schema.commands["set_price"].call(("in a batch", 300), {})
        assert [type(each) for each in await raft.write_many([command] * 2, timeout=0.5)] == [Overloaded] * 2

        await Euros(raft).set_price("earlier", 3)
        assert await Euros(raft).price("earlier") == 3
        patient = asyncio.create_task(Cents(raft, timeout=60).set_price("patient", 300))
        await deploy(cluster, Cents, *others)
        await patient
        assert await shop.all_prices() == {"bolt": 200, "earlier": 300, "patient": 300}


@pytest.mark.slow
async def test_a_call_with_a_record_waits_too():
    @dataclass
    class Offer:
        price: int

    class Earlier(Euros):
        @command
        def offer(self, offer: Offer) -> None:
            self.prices["offer"] = offer.price

    class Later(Earlier, Cents):
        pass

    async with Simulation(0, 3, machine=Earlier) as cluster:
        await Earlier(cluster).offer(Offer(3))
        first = (await leader_last(cluster))[0]
        await deploy(cluster, Later, first)
        with pytest.raises(Overloaded, match=UNFINISHED):
            await Later(cluster.raft(first)).offer(Offer(300))


@pytest.mark.slow
async def test_with_the_same_calls_every_machine_serves_throughout():
    class Counted(Euros):
        first_count: int

        @migration(1, same_calls=True)
        def count(self) -> None:
            self.first_count = len(self.prices)

        @query
        def counted(self) -> int:
            return self.first_count

    async with Simulation(0, 3, machine=Euros) as cluster:
        for node in await leader_last(cluster):
            await deploy(cluster, Counted, node)
            shop = Counted(cluster.raft(node))
            await shop.set_price(node, 3)
            assert await shop.price(node) == 3
        assert await shop.counted() == 2


def test_the_same_calls_are_not_stored():
    class Promised(Euros):
        @migration(1, each="prices", same_calls=True)
        def to_cents(self, item: str) -> None: ...

    assert machine_type(Promised)().stored_types == machine_type(Cents)().stored_types


@pytest.mark.slow
async def test_calls_that_wait_keep_their_order():
    async with Simulation(0, 3, machine=Euros) as cluster:
        await cluster.leader()
        for node in cluster.ids:
            cluster.crash(node)
        rafts = [await cluster.restart(node, machine=Cents) for node in cluster.ids]
        shop = Cents(rafts[0], timeout=30)
        calls = []
        for number in range(300):
            calls.append(asyncio.create_task(shop.set_price(str(number), 1)))
            await asyncio.sleep(0.01)
        await asyncio.gather(*calls)
        assert list(await shop.all_prices()) == [str(number) for number in range(300)]


@pytest.mark.slow
async def test_a_machine_that_has_missed_the_deploy_writes_nothing():
    async with Simulation(1, 3, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        absent, *others = await leader_last(cluster)
        cluster.crash(absent)
        await deploy(cluster, Cents, *others)
        await Cents(cluster, timeout=30).set_price("nut", 100)
        with pytest.raises(RaftError):
            await Euros(await cluster.restart(absent, machine=Euros)).set_price("late", 3)
        await cluster.restart(absent, machine=Cents)
        assert await Cents(cluster).all_prices() == {"bolt": 200, "nut": 100}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_write_of_an_earlier_learner_does_not_run_after_the_migration(seed):
    async def write(number):
        await asyncio.sleep(number * 0.02)
        with suppress(RaftError):
            await shop.set_price(str(number), 3)

    async with Simulation(seed, 4, voters=3, machine=Euros) as cluster:
        await cluster.leader()
        await cluster.raft("n1").admin.add_learner("n4", cluster.address("n4"))
        shop = Euros(cluster.raft("n4"))
        *followers, leader = [node for node in await leader_last(cluster) if node != "n4"]
        await deploy(cluster, Cents, *followers)
        writes = asyncio.gather(*map(write, range(200)))
        await asyncio.sleep(0.5)
        cluster.crash(leader)
        await writes
        await deploy(cluster, Cents, leader, "n4")
        assert set((await Cents(cluster, timeout=30).all_prices()).values()) == {300}


@pytest.mark.slow
async def test_a_worker_of_the_new_release_outlives_the_deploy():
    class Earlier(Replicated, name="mailer/1"):
        jobs: WorkQueue[int]

    class Later(Earlier):
        @migration(1, each="jobs")
        def to_cents(self, euros: int) -> int:
            return 100 * euros

    async def handle(job):
        done.append((job.item, job.attempt))

    done = []
    async with Simulation(0, 3, machine=Earlier) as cluster:
        first, *others = await leader_last(cluster)
        await deploy(cluster, Later, first)
        worker = asyncio.create_task(Later(cluster.raft(first)).jobs.work(handle))
        await Earlier(cluster).jobs.put(3)
        await cluster.run_for(12)
        await deploy(cluster, Later, *others)
        await cluster.run_for(3)
        assert worker.cancel()
        await asyncio.wait([worker])
    assert done == [(300, 1)]


# --- what the operator is told ----------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_health_names_an_upgraded_machine_and_both_ways_on():
    async with Simulation(0, 3, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        first = (await leader_last(cluster))[0]
        await deploy(cluster, Cents, first)
        health = await cluster.raft(first).admin.health()
        assert health.is_ok
        assert (
            f"{first} waits, because migration 1, to_cents(), is pending: upgrade the other nodes, or give it the"
            " earlier release" in health.warnings
        )
        await deploy(cluster, Euros, first)
        assert await Euros(cluster.raft(first)).price("bolt") == 2


@pytest.mark.slow
async def test_a_node_that_is_only_behind_asks_for_no_other_release():
    async with Simulation(0, 3, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        behind, *others = await leader_last(cluster)
        cluster.crash(behind)
        await deploy(cluster, Cents, *others)
        await Cents(cluster, timeout=30).set_price("nut", 100)
        cluster.isolate(behind)
        raft = await cluster.restart(behind, machine=Cents)
        await cluster.run_for(3)
        with pytest.raises(QuorumNotEnough, match="knows no leader, and its data lacks migration 1"):
            await Cents(raft, timeout=0.5).price("bolt")

        cluster.disk(behind).hung = True
        cluster.heal()
        await cluster.run_for(1)
        with pytest.raises(Overloaded, match="is catching up, and its data lacks migration 1"):
            await Cents(raft, timeout=0.5).price("bolt")
        statuses = {node: await cluster.raft(node).status() for node in cluster.ids}
        warnings = class_warnings(ClusterStatus(statuses[others[0]], statuses, {}))
        assert warnings == [f"{behind} is catching up: migration 1, to_cents(), is pending"]

        cluster.disk(behind).hung = False
        assert await Cents(raft, timeout=30).price("bolt") == 200


@pytest.mark.slow
async def test_waiting_calls_end_together_when_their_node_stops():
    async with Simulation(0, 3, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        first, *_ = await leader_last(cluster)
        await deploy(cluster, Cents, first)
        raft = cluster.raft(first)
        calls = [asyncio.create_task(Cents(raft, timeout=60).price("bolt")) for _ in range(200)]
        await cluster.run_for(0.1)
        await raft.shutdown()
        await cluster.run_for(0.1)
        assert all(isinstance(each.exception(), RaftError) for each in calls)


@pytest.mark.slow
async def test_a_page_that_fails_after_the_trial_names_its_key(caplog):
    runs = []

    class Flaky(Euros):
        @migration(1, each="prices")
        def to_cents(self, item: str) -> None:
            runs.append(item)
            if runs.count("nut") > 1 and item == "nut":
                raise ValueError("only the trial succeeds")

    async with Simulation(0, 1, machine=Euros) as cluster:
        await Euros(cluster).set_price("bolt", 2)
        await Euros(cluster).set_price("nut", 1)
        await deploy(cluster, Flaky, "n1")
    assert "has failed for the key 'nut'" in caplog.text
