"""``update()`` assigns many keys in batches. That must equal assigning them one by one, as earlier releases do."""

from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field, make_dataclass

import pytest
from class_forms import both_forms
from tills import running

from core.replicated.working_copies import Leader, machine_of, no_checkpoints
from raftkit_core import Config, NotUnique, Replicated, command, index, query
from raftkit_core.errors import BadCommand, ConfigError
from raftkit_core.replicated.encoding.values import CALL_STEP_ITEMS
from raftkit_core.replicated.machine import machine_type
from raftkit_core.system.machine import VALUES_LEVEL
from raftkit_core.testing import rehearse

sizes = pytest.mark.parametrize("count", [CALL_STEP_ITEMS, CALL_STEP_ITEMS + 1, 3 * CALL_STEP_ITEMS])


def edit(rows, keys):
    """Update keys that are new, committed, already assigned, and just removed."""
    rows[keys[1]] = -1
    rows.pop(keys[2], None)
    rows.update({key: len(rows) for key in reversed(keys)})


class Table(Replicated, run_on="all"):
    rows: dict[int, int]

    @command
    def change(self, keys: list[int], fails: bool = False) -> None:
        edit(self.rows, keys)
        if fails:
            raise ValueError("undone")

    @command
    def change_in_vain(self, keys: list[int]) -> None:
        with suppress(ValueError):
            self.change(keys, fails=True).result()

    @query
    def pairs(self) -> list[tuple[int, int]]:
        return list(self.rows.items())

    @query
    def meddle(self, count: int) -> None:
        self.rows.update(dict.fromkeys(range(count), 0))


@pytest.mark.slow
@sizes
@both_forms(Table)
@pytest.mark.thorough(keep_one_in=2)
def test_values_and_order_are_those_of_a_plain_dict(kind, count):
    plain = {}
    table = rehearse(kind)
    for first in 0, 100:
        keys = list(range(first, first + count))
        with pytest.raises(ValueError, match="undone"):
            table.change(keys, fails=True).result()
        table.change_in_vain(keys).result()
        assert table.pairs().result() == list(plain.items())
        table.change(keys).result()
        edit(plain, keys)
        assert table.pairs().result() == list(plain.items())


@dataclass
class Seat:
    number: int


class Hall(Replicated, run_on="leader"):
    seats: dict[int, Seat] = field(default_factory=dict)
    by_number = index(seats, lambda seat: seat.number, unique=True)

    @command
    def assign(self, batches: list[dict[int, int]]) -> list[list[int]]:
        orders = []
        for numbers in batches:
            self.seats.update({guest: Seat(number) for guest, number in numbers.items()})
            orders.append(self.guests().result())
        return orders

    @query
    def guests(self) -> list[int]:
        return list(self.by_number.keys())


@pytest.mark.slow
@sizes
@pytest.mark.thorough
async def test_an_index_follows_each_update(count, monkeypatch):
    no_checkpoints(monkeypatch)
    leader = Leader(Hall, followers=[machine_of(Hall)])
    guests = list(range(count))
    rising = {guest: guest for guest in guests}
    falling = {guest: -guest for guest in guests}
    for hall in rehearse(Hall), leader.app:
        assert hall.assign([falling, rising]).result() == [guests[::-1], guests]
        assert hall.assign([rising, falling]).result() == [guests, guests[::-1]]
        with pytest.raises(NotUnique):
            hall.assign([rising | {0: 1}]).result()
        assert hall.guests().result() == guests[::-1]
    assert Leader(Hall, leader.followers[0]).app.guests().result() == guests[::-1]


@sizes
def test_a_query_cannot_update(count):
    table = rehearse(Table)
    with pytest.raises(ConfigError, match="in a command only"):
        table.meddle(count).result()
    assert table.pairs().result() == []


@pytest.mark.virtual_time
@both_forms(Table)
async def test_the_hint_for_too_large_an_argument_is_to_split_it(kind):
    async with running(1, kind) as (_, raft):
        with pytest.raises(BadCommand, match="max_request_values") as refused:
            await kind(raft).change([0] * (Config().max_request_values + 1))
    assert "split" in refused.value.hint


@pytest.mark.parametrize(("width", "pauses"), [(7, 0), (120, 2)])
def test_a_commit_of_wide_records_takes_more_steps(width, pauses):
    row = make_dataclass("Row", [(f"f{number}", int, 0) for number in range(width)])

    class Sheet(Replicated, run_on="all"):
        rows: dict[int, row]

        @command
        def fill(self) -> None:
            self.rows.update({number: row() for number in range(64)})

    machine = machine_type(Sheet)()
    call = Sheet.__raftkit__.methods["fill"].call((), {})
    machine.system_level = VALUES_LEVEL
    machine.reset()
    assert len(copy_context().run(list, machine._applying_command(call))) == pauses
