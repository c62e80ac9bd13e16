"""Edited types are compared with the stored data; a rolling upgrade compares them with those of the other nodes."""

import dataclasses
import enum
import random
import time
from collections import deque
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from raftkit_core import Replicated, command
from raftkit_core.errors import LevelMismatch, LevelTooLow
from raftkit_core.recipes import WorkQueue
from raftkit_core.replicated.encoding.nondeterminism import varies
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import check_upgrade
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream


def holding(type_, **options):
    """A class with one attribute and one parameter of ``type_``."""

    class Box(Replicated, name="box/1", run_on="all", **options):
        values: list[type_]

        @command
        def add(self, value: type_) -> int:
            self.values.append(value)
            return len(self.values)

        @command
        def add_later(self, value: type_) -> None:
            self.after(seconds=60).add(value)

    return Box


def run(machine, name, *arguments):
    body = machine.codec.encode_command(machine.schema.methods[name].call(arguments, {}))
    return machine.apply(machine.codec.decode_command(body))


async def restored(machine, kind):
    other = machine_type(kind)()
    await other.restore(meta_at(1), stream(await chunks_of(machine)))
    return other


def record(*fields):
    return dataclasses.make_dataclass("Item", fields)


def struct(*fields, **options):
    return msgspec.defstruct("Item", fields, **options)


def model(name="Item", **fields):
    return pydantic.create_model(name, **fields)


def counted():
    counted.last = getattr(counted, "last", 0) + 1
    return counted.last


Colour, Red = enum.Enum("Colour", {"RED": 1, "BLUE": 2}), enum.Enum("Colour", {"RED": 1})
Longer, Shifted = enum.Enum("Colour", "RED BLUE GREEN"), enum.Enum("Colour", "GREEN RED BLUE")
Reworded, Shade = enum.Enum("Colour", "PINK BLUE"), enum.Enum("Shade", "GREEN RED BLUE")
Rights, MoreRights = enum.Flag("Rights", "READ WRITE"), enum.Flag("Rights", "LIST READ WRITE")
PAINTED = model(colour=(Colour, Colour.RED))
NOTED, PLAIN = record(("a", int), ("note", str, "")), record(("a", int))
PAIR = NamedTuple("Item", [("a", int), ("b", int)])  # noqa: UP014
TAGGED = record(("a", int), ("tags", set[str], dataclasses.field(default_factory=lambda: {*"abcdef"})))
EITHER = model(a=(int, ...), id=(UUID | str, str(UUID(int=1))))
LEFT, RIGHT, CHECKED = model("Left", a=(int, 0)), model("Right", a=(int, 0)), model(a=(int, pydantic.Field(gt=5)))


@pytest.mark.parametrize(
    ("old", "value", "new", "expected"),
    [
        (Literal["a"], "a", Literal["a", "b"], "a"),
        (Literal["a", "b"], "a", Literal["a"], "a"),
        (str, "a", str | None, "a"),
        (int, 2, float, 2.0),
        (float, 2.0, int, 2),
        (int, 2, Decimal, Decimal(2)),
        (Colour, Colour.RED, Red, Red.RED),
        (Colour, Colour.BLUE, Longer, Longer.BLUE),
        (Colour, Colour.RED, Reworded, Reworded.PINK),
        (PLAIN, PLAIN(1), NOTED, NOTED(1)),
        (NOTED, NOTED(1), PLAIN, PLAIN(1)),
        (TAGGED, TAGGED(1), PLAIN, PLAIN(1)),
        (PLAIN, PLAIN(1), CHECKED, CHECKED.model_construct(a=1)),
        (LEFT, LEFT(a=1), PLAIN, PLAIN(1)),
        (RIGHT, RIGHT(), LEFT | RIGHT, RIGHT()),
        (LEFT | RIGHT, LEFT(), LEFT, LEFT()),
    ],
)
async def test_an_edit_that_the_data_fits_keeps_values_and_timers(old, value, new, expected):
    machine = machine_type(holding(old))()
    run(machine, "add", value)
    run(machine, "add_later", value)
    edited = await restored(machine, holding(new))
    edited.time_ms = 60_000
    edited.apply(*edited.due_commands(60_000, 1, True))
    assert [(type(each), each) for each in edited.state.values] == [(type(expected), expected)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("method", ["add", "add_later"])
@pytest.mark.parametrize(
    ("old", "value", "new", "line"),
    [
        (Literal["a", "b"], "b", Literal["a"], "Literal['a', 'b']"),
        (str | None, None, str, "str | None"),
        (float, 2.5, int, "float"),
        (int, 2**60 + 1, float, "int"),
        (list[int], [1, 1], set[int], "list[int]"),
        (int, 1, Annotated[int, msgspec.Meta(gt=1)], "int"),
        (Colour, Colour.BLUE, Red, "`BLUE = 2` in Colour"),
        (Colour, Colour.BLUE, Shifted, "`BLUE = 2` in Colour, and give RED another value"),
        (Shifted, Shifted.GREEN, Colour, "`GREEN = 1` in Colour"),
        (Colour | None, Colour.RED, Shade | None, "`RED = 1` in Shade"),
        (Rights, Rights.READ | Rights.WRITE, MoreRights, "`READ = 1` in Rights"),
        (PAINTED, PAINTED(), model(colour=(Shifted, Shifted.GREEN)), "`RED = 1` in Colour"),
        (NOTED, NOTED(1, "used"), PLAIN, "`note: str = ''` in Item"),
        (PLAIN, PLAIN(1), record(("a", int), ("b", int)), "give a new field a default, or take back `b: int`"),
        (PLAIN, PLAIN(1), record(("a", int), ("id", UUID, dataclasses.field(default_factory=uuid4))), "UUID | None ="),
        (PLAIN, PLAIN(1), record(("a", int), ("id", int, dataclasses.field(default_factory=counted))), "int | None ="),
        (PAIR, PAIR(1, 2), NamedTuple("Item", [("b", int), ("a", int)]), "the new order of the fields"),
        (LEFT | RIGHT, RIGHT(), LEFT, "Left | Right"),
        (EITHER, EITHER(a=1, id=UUID(int=1)), PLAIN, "`id: UUID | str = "),
        (LEFT | RIGHT, RIGHT(), LEFT, "`class Right`;"),
    ],
)
@pytest.mark.thorough(keep_one_in=4)
async def test_an_edit_that_the_data_contradicts_is_refused_with_the_line_that_mends_it(method, old, value, new, line):
    machine = machine_type(holding(old))()
    await restored(machine, holding(new))
    run(machine, method, value)
    with pytest.raises(LevelMismatch) as refused:
        await restored(machine, holding(new))
    assert line in refused.value.hint


async def test_a_snapshot_from_before_level_5_is_checked_against_the_last_run():
    machine, edited = machine_type(holding(NOTED))(), machine_type(holding(PLAIN))()
    machine.system_level = edited.system_level = 4
    machine.reset()
    run(machine, "add", NOTED(1, "used"))
    edited.check_edit(machine.layout, 1)
    with pytest.raises(LevelMismatch, match="no field 'note'"):
        await edited.restore(meta_at(1), stream(await chunks_of(machine)))


@pytest.mark.parametrize("factory", [datetime.now, date.today, time.time, random.random, lambda: uuid4().hex])
def test_a_factory_that_reads_the_clock_or_draws_a_number_varies(factory):
    assert varies(factory)


@pytest.mark.parametrize("factory", [LEFT, Decimal, deque, model(a=(list[LEFT], [LEFT()])), set])
def test_a_factory_of_constants_does_not_vary(factory):
    assert not varies(factory)


class Small(WorkQueue[int]):
    max_jobs: int = 1


class Larger(WorkQueue[int]):
    max_jobs: int = 2


def limited(queue, first):
    class Limits(Replicated, name="limits/1", run_on="all"):
        jobs: queue
        limit: int = first
        fee: Decimal = Decimal(first)

        @command
        def set_limit(self, limit: int) -> None:
            self.limit = limit

    return Limits


@pytest.mark.slow
async def test_a_limit_follows_the_class_until_a_command_assigns_it():
    machine = machine_type(limited(Small, 5))()
    run(machine, "jobs.put", 1)
    machine = await restored(machine, limited(Larger, 10))
    assert (machine.state.jobs.max_jobs, machine.state.limit, machine.state.fee) == (2, 10, 10)
    run(machine, "jobs.put", 2)
    run(machine, "set_limit", 10)
    machine = await restored(await restored(machine, limited(Larger, 10)), limited(Small, 20))
    assert (machine.state.jobs.max_jobs, machine.state.limit, machine.state.fee) == (1, 10, 20)
    with pytest.raises(LevelMismatch, match=r"Limits.limit would be lost|jobs._jobs would be lost"):
        await restored(machine, holding(int))


# --- the log after the snapshot ---------------------------------------------------------------------------------------


class Adding(Replicated, name="box/1", run_on="all"):
    values: list[int]

    @command
    def add(self, value: int) -> int:
        self.values.append(value)
        return len(self.values)


class Renamed(Adding):
    @command
    def add(self, number: int = 0) -> int:
        return number


class Noting(Adding):
    @command
    def add(self, value: int, note: str = "") -> int:
        self.values.append(value)
        return len(self.values)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("old", "use", "line"),
    [
        (holding(int), lambda box: box.add(1), None),
        (holding(int), lambda box: box.add_later(1), "`@command def add_later(self, value: int)` in Box"),
        (Noting, lambda box: box.add(1), None),
        (Noting, lambda box: box.add(1, "used"), "note: str = ''"),
        (Renamed, lambda box: box.add(1), "number: int = 0"),
        (holding(float), lambda box: box.add(1.0), "value: float"),
    ],
)
@pytest.mark.thorough(keep_one_in=2)
async def test_the_commands_that_a_start_would_replay_must_fit(old, use, line):
    async with memory_cluster(2, machine=old) as cluster:  # with two members, a stop builds no snapshot
        await use(old(await cluster.leader()))
        await cluster.applied((await cluster.leader()).metrics().value.last_log_index)
        for node_id in ("n1", "n2"):
            await cluster.stop(node_id)
        if line is None:
            rafts = [await cluster.start(node_id, machine=Adding) for node_id in ("n1", "n2")]
            assert await Adding(rafts[0]).add(2) == 2
            return
        with pytest.raises(LevelMismatch, match=r"entry \d of the log") as refused:
            await cluster.start("n1", machine=Adding)
        assert line in refused.value.hint


@pytest.mark.virtual_time
async def test_a_declared_field_needs_a_default_that_is_the_same_on_every_node():
    item = record(("a", int), ("id", UUID, dataclasses.field(default_factory=uuid4)))
    async with memory_cluster(2, machine=holding(PLAIN)) as cluster:
        await cluster.applied(1)
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch, match="another value for it at each start"):
            await cluster.start("n1", machine=holding(item, new_in={2: [(item, "id")]}))


@pytest.mark.virtual_time
async def test_a_level_that_has_risen_is_kept_by_the_line_in_the_refusal():
    async with memory_cluster(1, machine=holding(int, new_in={2: ["add_later"]})) as cluster:
        await Adding(await cluster.leader()).add(1)
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch) as refused:
            await cluster.start("n1", machine=Adding)
        assert refused.value.hint.endswith("new_in = {2: []}")
        assert await Adding(await cluster.start("n1", machine=type("Back", (Adding,), {}, new_in={2: []}))).add(2) == 2


# --- rolling upgrades -------------------------------------------------------------------------------------------------

PLACES = ("add.value", "add_later.value", "values")
A, B, C = (model(name, kind=(Literal[name], name)) for name in "ABC")
ONE, TWO, OPTIONAL = model(of=(A | B, ...)), model(of=(C | A | B, ...)), record(("a", int | None))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "declared", "line", "value"),
    [
        (Literal["a"], Literal["a", "b"], [(each, Literal["b"]) for each in PLACES], "('values', Literal['b'])", "b"),
        (str, str | None, [(each, None) for each in PLACES], "('add.value', None)", None),
        (list[int], list[int | str], [(each, str) for each in PLACES], "('add_later.value', str)", [1, "a"]),
        (PLAIN, OPTIONAL, [(OPTIONAL, "a", None)], "{2: [(Item, 'a', None)]}", OPTIONAL(None)),
        (ONE, TWO, [C], "{2: [C]}", TWO(of=C())),
        (LEFT, LEFT | RIGHT, [RIGHT], "{2: [Right]}", RIGHT()),
    ],
)
@pytest.mark.virtual_time
@pytest.mark.thorough(keep_one_in=5)
async def test_a_wider_type_is_declared_by_the_line_in_the_refusal_and_used_once_all_nodes_have_it(
    old, new, declared, line, value
):
    older, newer = holding(old), holding(new, new_in={2: declared})
    async with memory_cluster(2, machine=older) as cluster:
        await cluster.applied(1)
        await cluster.stop("n1")
        with pytest.raises(LevelMismatch) as refused:
            raise await (await cluster.start("n1", machine=holding(new))).stopped()
        assert line in refused.value.hint
        await cluster.stop("n1")
        box = newer(await cluster.start("n1", machine=newer))
        with pytest.raises(LevelTooLow):
            await box.add(value)
        await cluster.stop("n2")
        await cluster.start("n2", machine=newer)
        await cluster.eventually(lambda: all(each.machine.cluster_level == 2 for each in cluster.rafts.values()), "2")
        assert await box.add(value) == 1


DESCRIBED = holding(Annotated[int, msgspec.Meta(description="pieces")])


def test_check_upgrade_accepts_a_description():
    check_upgrade(holding(int), DESCRIBED, lambda box: box.add(1).result())
    check_upgrade(DESCRIBED, holding(int), lambda box: box.add(1).result())


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_nodes_work_together_with_and_without_a_description():
    async with memory_cluster(2, machine=holding(int)) as cluster:
        await cluster.applied(1)
        await cluster.stop("n1")
        assert await DESCRIBED(await cluster.start("n1", machine=DESCRIBED)).add(1) == 1
