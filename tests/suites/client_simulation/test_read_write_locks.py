"""A lock with ``shared`` is a read-write lock, even while leaders come and go. So are two semaphores of one name."""

import asyncio
from itertools import permutations
from random import Random
from types import SimpleNamespace

import pytest
from seeding import seeds

from raftkit_core.locks import state
from raftkit_http import Client
from suites.client_simulation.test_client_guarantees import simulate

pytestmark = pytest.mark.slow
READ = 1000
WRITE = 1
WAIT_SECONDS = 20
"""Enough for one hold of everybody else, and an election."""


def lock(client, limit):
    return client.lock("a", shared=limit == READ)


def semaphore(client, limit):
    return client.semaphore("a", limit)


def play(seed, kind=lock):
    random = Random(seed)
    holds = []

    async def scene(world, _):
        async def use(limit):
            async with Client([host.url for host in world.cluster.running], timeout=10) as client:
                await asyncio.sleep(2 if limit == WRITE else 0)
                while (asked := world.now()) < ends:
                    async with kind(client, limit) as held:
                        holds.append(
                            hold := SimpleNamespace(limit=limit, asked=asked, began=world.now(), token=held.token)
                        )
                        await asyncio.sleep(random.uniform(0.5, 2))
                        hold.ended = world.now()

        async def restart_leaders():
            while world.now() < ends:
                await asyncio.sleep(random.uniform(5, 10))
                await (host := world.cluster.leader).stop()
                await host.start()

        ends = world.now() + 2 * WAIT_SECONDS
        await asyncio.gather(restart_leaders(), *map(use, [READ] * 5 + [WRITE] * 2))

    simulate(scene, members=3)
    pairs = [(first, second) for first, second in permutations(holds, 2) if first.began <= second.began]
    for first, second in pairs:
        if WRITE in (first.limit, second.limit):
            assert first.ended <= second.began, "a writer is not alone"
            assert first.token < second.token
    assert max(each.began - each.asked for each in holds) < WAIT_SECONDS, "a client is starved"
    assert any(second.began < first.ended for first, second in pairs), "readers never share"


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.thorough(unless="^0$")
def test_a_writer_is_alone_and_is_not_starved(seed):
    play(seed, semaphore if seed % 2 else lock)


@pytest.mark.thorough
def test_readers_that_ignore_a_writers_limit_are_found(monkeypatch):
    monkeypatch.setattr(state.Line, "has_room_for", lambda queue, record: len(queue.held) < record.capacity)
    with pytest.raises(AssertionError, match="not alone"):
        play(1)


@pytest.mark.thorough
def test_readers_that_overtake_a_writer_are_found(monkeypatch):
    grant = state.LockTable.grant

    def readers_first(table, names, token):
        for queue in table._lines.values():
            queue.waiting = type(queue.waiting)(sorted(queue.waiting.items(), key=lambda each: -each[1].capacity))
        grant(table, names, token)

    monkeypatch.setattr(state.LockTable, "grant", readers_first)
    with pytest.raises(AssertionError, match="starved"):
        play(1)
