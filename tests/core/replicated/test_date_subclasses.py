"""freezegun, pendulum and pandas give subclasses of ``date`` and ``datetime``. They are stored as the plain types."""

from contextvars import copy_context
from dataclasses import dataclass
from datetime import date, datetime
from zoneinfo import ZoneInfo

import pytest
from class_forms import both_forms, on_the_leader

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected
from raftkit_core.replicated.encoding import datatypes
from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.types.every_node import runs_on_every_node


class Moment(datetime):
    pass


class Day(date):
    pass


FIELDS = (2030, 10, 27, 2, 30, 0, 123456, ZoneInfo("Europe/Berlin"))
MOMENT, DAY = Moment(*FIELDS, fold=1), Day(2030, 1, 2)


@dataclass
class Visit:
    at: datetime
    day: date


class Diary(Replicated, run_on="all"):
    visits: dict[date, Visit]

    @command
    def add(self, at: datetime, day: date) -> None:
        self.visits[day] = Visit(at, day)

    @command
    def make(self, use: str) -> datetime | None:
        if use == "state":
            self.visits[DAY] = Visit(MOMENT, DAY)
        if use == "timer":
            self.after(seconds=5).add(MOMENT, DAY)
        return MOMENT if use == "result" else None

    @query
    def stored(self) -> list[tuple[str, str]]:
        found = [each for key, visit in self.visits.items() for each in (key, visit.at, visit.day)]
        return [(type(each).__name__, str(each.timestamp() if isinstance(each, datetime) else each)) for each in found]


PLAIN = [("date", "2030-01-02"), ("datetime", str(MOMENT.timestamp())), ("date", "2030-01-02")]


@pytest.mark.virtual_time
@both_forms(Diary)
async def test_arguments_arrive_as_the_plain_types(kind):
    async with memory_cluster(1, machine=kind) as cluster:
        diary = kind(await cluster.leader())
        await diary.add(MOMENT, DAY)
        assert await diary.stored() == PLAIN


def test_a_command_on_the_leader_may_store_return_and_schedule_them():
    diary = rehearse(on_the_leader(Diary))
    diary.make("state").result()
    assert diary.stored().result() == PLAIN
    result = diary.make("result").result()
    assert (type(result), result.timestamp()) == (datetime, MOMENT.timestamp())
    diary.make("timer").result()


@pytest.mark.virtual_time
@pytest.mark.parametrize("use", ["state", "result", "timer"])
async def test_a_command_on_every_node_refuses_them_as_older_nodes_do(use):
    async with memory_cluster(1, machine=Diary) as cluster:
        diary = Diary(await cluster.leader())
        with pytest.raises((TypeError, CommandRejected), match=r"Moment|Day"):
            await diary.make(use)
        await diary.add(MOMENT, DAY)


def test_that_refusal_does_not_depend_on_the_depth_of_the_stack():
    calls = []

    def encode(value):
        calls.append(value)
        if len(calls) == 1:
            raise RecursionError
        return datatypes.encode(value)

    context = copy_context()
    context.run(runs_on_every_node.set, True)
    with pytest.raises(TypeError, match="Moment"):
        context.run(with_stack_headroom, encode, MOMENT)
