"""Committed indexes follow the effects of a batch together, and end up as if they had followed each."""

from dataclasses import dataclass
from random import Random

import pytest
from seeding import seeds

from core.replicated.working_copies import Leader, batch_of, finished, machine_of, no_checkpoints, restored
from raftkit_core import Replicated, command, index
from raftkit_core.replicated.indexing.upkeep import INDEX_STEP_ITEMS, Indexes

pytestmark = pytest.mark.virtual_time


@dataclass
class Item:
    price: int


class Shop(Replicated, run_on="leader"):
    items: dict[int, Item] = {}  # noqa: RUF012
    by_price = index(items, lambda item: item.price)

    @command
    def put(self, first: int, count: int, price: int) -> None:
        self.items.update({key: Item(price) for key in range(first, first + count)})

    @command
    def remove(self, key: int) -> None:
        self.items.pop(key, None)

    @command
    def begin_anew(self, key: int) -> None:
        self.items = {key: Item(0)}


def apply_together(machine, effects):
    results = machine.apply(batch_of(1, effects))
    return results if isinstance(results, list) else finished(results)


def entries_of(machine):
    return list(machine._state.indexes.contents["by_price"].all_entries())


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.slow
async def test_an_index_equals_a_rebuilt_one_after_every_batch(seed, monkeypatch):
    no_checkpoints(monkeypatch)
    dice = Random(seed)
    leader, follower = Leader(Shop), machine_of(Shop)
    for _ in range(15):
        applied = len(leader.log)
        for _ in range(dice.randint(1, 12)):
            key, kind = dice.randrange(4), dice.random()
            if kind < 0.05:
                leader.app.begin_anew(key).result()
            elif kind < 0.4:
                leader.app.remove(key).result()
            else:
                count = INDEX_STEP_ITEMS // 3 if kind > 0.9 else 1
                leader.app.put(key, count, dice.randrange(3)).result()
        apply_together(follower, leader.log[applied:])
        assert entries_of(follower) == entries_of(restored(follower, Shop))


@pytest.mark.parametrize(("effects", "updates"), [(INDEX_STEP_ITEMS - 1, 1), (INDEX_STEP_ITEMS, 2)])
async def test_small_effects_share_an_update_of_bounded_size(effects, updates, monkeypatch):
    leader, follower = Leader(Shop), machine_of(Shop)
    for key in range(effects):
        leader.app.put(key, 1, key).result()
    calls = []
    moves = Indexes._moves
    monkeypatch.setattr(Indexes, "_moves", lambda *arguments: calls.append(1) or moves(*arguments))
    apply_together(follower, leader.log)
    assert (len(calls), len(entries_of(follower))) == (updates, effects)
