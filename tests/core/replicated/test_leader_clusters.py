"""Parts, recipes and the move of stored data, in clusters whose leader runs the commands."""

import asyncio
import itertools
import runpy
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from raftkit_core import Replicated, command
from raftkit_core.errors import RaftError
from raftkit_core.recipes import ExpiringDict, WorkQueue
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def deploy(cluster, kind):
    for name in list(cluster.rafts):
        await cluster.stop(name)
        await cluster.start(name, machine=kind)
        await asyncio.sleep(2)


def post_office(has_note):
    @dataclass
    class Letter:
        id: UUID
        if has_note:
            note: str = "none"

    class Outbox(WorkQueue[Letter]):
        max_jobs: int = 3 if has_note else 100

    class Office(Replicated, run_on="leader"):
        outbox: Outbox
        recent: ExpiringDict[UUID, Letter]

        @command
        def send(self, delay: float = 0) -> UUID:
            letter = Letter(uuid4())
            self.outbox.put(letter, delay=delay).result()
            self.recent.set(letter.id, letter, 60).result()
            return letter.id

    return Office


@pytest.mark.thorough
async def test_jobs_and_expiries_outlast_a_deploy_that_adds_a_field_to_them():
    old, new = post_office(False), post_office(True)
    async with memory_cluster(3, machine=old) as cluster:
        office = old(await cluster.leader())
        sent = [await office.send(), await office.send(), await office.send(delay=30)]
        assert (await office.outbox.take(visibility_timeout=20)).item.id == sent[0]
        await deploy(cluster, new)
        office = new(cluster.raft("n2"))
        with pytest.raises(Exception, match="max_jobs"):
            await office.send()
        assert (await office.recent.get(sent[0])).note == "none"
        deliveries = [await office.outbox.take(visibility_timeout=100) for _ in sent]
        assert [(each.item.id, each.attempt) for each in deliveries] == [(sent[1], 1), (sent[0], 2), (sent[2], 1)]
        assert all([await office.outbox.ack(each.receipt) for each in deliveries])
        await asyncio.sleep(40)
        assert await office.recent.size() == 0
        assert len({each.machine.digest() for each in cluster.rafts.values()}) == 1


async def test_the_recipe_of_the_manual_moves_stored_data_under_load_and_through_an_election():
    example = Path(__file__).parents[3] / "docs/examples/test_move_data.py"
    before, after = map(runpy.run_path(str(example)).get, ("Before", "After"))
    prices = {f"item {number}": number for number in range(2500)}

    async with memory_cluster(3, machine=before) as cluster:

        async def change_prices():
            for number in itertools.count():
                item, is_done = f"item {number * 37 % 2500}", False
                while not is_done:
                    await asyncio.sleep(0.1)
                    with suppress(RaftError):
                        shop = before(list(cluster.rafts.values())[-1], timeout=2)
                        await shop.set_price(item, number)
                        prices[item], is_done = number, True
                        assert await shop.price(item) == number
                if is_over:
                    return

        leader = await cluster.leader()
        await asyncio.gather(*(before(leader).set_price(*each) for each in prices.items()))
        is_over, load = False, asyncio.create_task(change_prices())
        await deploy(cluster, after)
        leader = await cluster.leader()
        await after(leader).move_prices()
        assert 0 < await after(leader).left_to_move() < 2000
        await cluster.kill(leader.id)
        await after(await cluster.leader()).left_to_move().until(lambda left: left == 0, timeout=10)
        is_over = True
        await load
        await asyncio.sleep(1)
        for each in cluster.rafts.values():
            assert (each.machine.get_state().euros, each.machine.get_state().cents) == ({}, prices)
