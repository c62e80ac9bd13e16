"""What a class can use, and what operators do, when the leader runs the commands."""

import asyncio

import pytest
from tills import Till, everywhere, followers, lead, running

from raftkit_core import Config, command
from raftkit_core.errors import LeadershipLost
from raftkit_core.recipes import WorkQueue

pytestmark = pytest.mark.virtual_time


class Kitchen(Till):
    jobs: WorkQueue[str]

    @command
    def tick_often(self) -> None:
        self.every(ms=500, key="tick").sell()


async def test_a_wait_on_a_follower_ends_with_an_effect():
    async with running() as (cluster, leader):
        waiting = asyncio.ensure_future(Till(followers(cluster, leader)[0]).sold().until(lambda sold: sold == 2))
        await Till(leader).sell()
        await asyncio.sleep(0.5)
        assert not waiting.done()
        await Till(leader).sell()
        assert await waiting == 2


async def test_a_term_writes_only_while_it_lasts():
    async with running() as (cluster, leader):
        async with leader.leadership() as term:
            await Till(term).sell()
        await lead(cluster, followers(cluster, leader)[0].id)
        await lead(cluster, leader.id)
        with pytest.raises(LeadershipLost):
            await Till(term).sell()
        assert await everywhere(cluster, "sold") == 1


async def test_a_repeating_timer_goes_on_through_a_change_of_leader():
    async with running(machine=Kitchen) as (cluster, leader):
        await Kitchen(leader).tick_often()
        await asyncio.sleep(1.1)
        new = await lead(cluster, followers(cluster, leader)[0].id)
        await asyncio.sleep(1.8)
        assert (await Kitchen(new).sold(), await Kitchen(new).failed_timers()) == (6, [])


@pytest.mark.slow
async def test_a_receipt_of_a_queue_is_valid_under_the_next_leader():
    async with running(machine=Kitchen) as (cluster, leader):
        other = followers(cluster, leader)[0]
        taking = asyncio.ensure_future(Kitchen(other).jobs.take(visibility_timeout=1))
        await Kitchen(leader).jobs.put("soup")
        lost = await taking
        await cluster.kill(leader.id)
        await cluster.leader()
        again = await Kitchen(other).jobs.take()
        await lead(
            cluster, next(node_id for node_id in cluster.rafts if node_id != (other.metrics().value.current_leader))
        )
        assert (again.item, again.attempt) == ("soup", 2)
        assert [await Kitchen(other).jobs.ack(each.receipt) for each in (lost, again)] == [False, True]


async def test_a_learner_that_joins_through_a_snapshot_continues_the_effects():
    async with running(config=Config(max_in_snapshot_log_to_keep=0, purge_batch_size=1)) as (cluster, leader):
        tickets = [await Till(leader).issue()]
        leader.trigger().snapshot()
        await asyncio.sleep(0.5)
        await cluster.start("n4")
        await leader.add_learner("n4", cluster.address("n4"))
        tickets.append(await Till(leader).issue())
        assert await everywhere(cluster, "issued") == tickets
        assert cluster.log("n4")[0].index > 1
