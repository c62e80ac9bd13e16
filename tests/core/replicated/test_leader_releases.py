"""What may change between the releases of a class with ``run_on="leader"``."""

import enum
import time
from collections import deque
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from core.replicated.working_copies import Leader, apply, machine_of, no_checkpoints, restored
from raftkit_core import Replicated, command, query
from raftkit_core.errors import BadCommand, LevelMismatch
from raftkit_core.replicated.description import call_from_json
from raftkit_core.replicated.tracking.timers import Fire
from raftkit_core.testing import advance, check_upgrade, rehearse
from raftkit_core.testing.conformance.machine_case import chunks_of, meta_at, stream


@pytest.fixture(autouse=True)
def without_waiting(monkeypatch):
    no_checkpoints(monkeypatch)


def record(flavour, **added):
    """A record with the field ``item``, and the ``added`` fields of text with their defaults."""
    annotations = {"item": str} | dict.fromkeys(added, str)
    if flavour is dataclass:
        return dataclass(type("Order", (), {"__annotations__": annotations, **added}))
    if flavour is NamedTuple:
        made = NamedTuple("Order", list(annotations.items()))
        made.__new__.__defaults__, made._field_defaults = tuple(added.values()), added
        return made
    options = {"array_like": True, "forbid_unknown_fields": True} if flavour is msgspec.Struct else {}
    return type(flavour)("Order", (flavour,), {"__annotations__": annotations, **added}, **options)


def shop(order, is_new):
    class Shop(Replicated, run_on="leader"):
        placed: list[str]

        if is_new:

            @command
            def place(self, orders: list[order], note: str = "none") -> order:
                self.placed.append(f"{orders[0].item} {orders[0].currency} {note}")
                return orders[0]

        else:

            @command
            def place(self, orders: list[order]) -> order:
                self.placed.append(orders[0].item)
                return orders[0]

        @command
        def later(self, currency: str = "", note: str = "") -> None:
            made = order(item="nut", **{"currency": currency} if currency else {})
            self.after(ms=1).place([made], **{"note": note} if note else {})

        @query
        def item_of(self, one: order) -> str:
            return one.item

    return Shop


FLAVOURS = pytest.mark.parametrize("flavour", [dataclass, msgspec.Struct, NamedTuple, pydantic.BaseModel])


@pytest.mark.slow
@pytest.mark.virtual_time
@FLAVOURS
async def test_new_parameters_and_fields_are_refused_by_an_older_leader_only_if_they_are_used(flavour):
    old_order, new_order = record(flavour), record(flavour, currency="EUR")
    old, new = shop(old_order, False), shop(new_order, True)
    older, newer = Leader(old), Leader(new)
    assert new(older).place([new_order(item="a")]).result() == new_order(item="a")
    assert new(older).item_of(new_order(item="a")).result() == "a"
    for refused in (
        new(older).place([new_order(item="b")], "none"),
        new(older).place([new_order(item="b", currency="")]),
    ):
        with pytest.raises(BadCommand):
            refused.result()
    assert old(newer).place([old_order(item="c")]).result() == old_order(item="c")
    assert (older.machine.get_state().placed, newer.machine.get_state().placed) == (["a"], ["c EUR none"])


@pytest.mark.slow
@pytest.mark.virtual_time
@FLAVOURS
async def test_a_json_call_has_the_same_checksum_on_nodes_of_both_releases(flavour):
    old, new = machine_of(shop(record(flavour), False)), machine_of(shop(record(flavour, currency="EUR"), True))

    def body(machine, name, **arguments):
        return machine.codec.encode_command(call_from_json(machine, "command", name, arguments))

    def orders(item):
        return [[item] if flavour in (msgspec.Struct, NamedTuple) else {"item": item}]

    first, again, other = (
        machine.codec.check_of(body(machine, "place", orders=orders(item)))
        for machine, item in ((old, "a"), (new, "a"), (new, "b"))
    )
    assert first == again != other
    assert msgspec.msgpack.decode(body(new, "later", note="")) == {"type": "later", "note": ""}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("used", [{}, {"currency": "USD"}, {"note": "soon"}])
async def test_an_older_leader_puts_off_only_the_timers_that_use_an_addition(used, caplog):
    old, new = shop(record(dataclass), False), shop(record(dataclass, currency="EUR"), True)
    newer = Leader(new)
    newer.app.later(**used).result()
    older = Leader(old, restored(newer.machine, old), [newer.machine])
    older.time_ms = 10
    older.write(Fire())
    assert older.machine.get_state().placed == ([] if used else ["nut"])
    if used:
        assert "the timer for place() is postponed" in caplog.text
        assert [each.due_ms for each in newer.machine.timers] == [5011]
        newer.time_ms = 5011
        newer.elect()
        newer.write(Fire())
        assert newer.machine.get_state().placed == [f"nut {used.get('currency', 'EUR')} {used.get('note', 'none')}"]


# --- stored types -----------------------------------------------------------------------------------------------------


def storing(type_, *first, **others):
    def store(self, value: type_) -> None:
        self.value = value

    members = {"__annotations__": {"value": type_, **others}, "store": command(store)}
    return type("App", (Replicated,), members | dict(zip(["value"], first, strict=False)), run_on="leader")


def fields(*specs, name="Order"):
    return list[make_dataclass(name, [("id", int), *specs])]


def model(name="Order", **annotations):
    return pydantic.create_model(name, **annotations)


def tagged(tag):
    return msgspec.defstruct(tag, [], tag=True)


A, B = model("A"), model("B")

HARMLESS = {
    "a field with a default": (fields(), fields(("price", Decimal, Decimal("1.5")), ("share", float, 0))),
    "a field with an empty default": (fields(), fields(("tags", set[str], field(default_factory=set)))),
    "a field that holds a new record": (fields(), fields(("lines", fields(), field(default_factory=list)))),
    "an enum member": (list[enum.Enum("E", "A B")], list[enum.Enum("E", "A B C")]),
    "a renamed member with text": (list[enum.Enum("E", {"A": "a"})], list[enum.Enum("F", {"B": "a"})]),
    "a Literal value": (list[Literal["a"]], list[Literal["a", "b"]]),
    "None": (list[int], list[int | None]),
    "a tagged struct": (list[tagged("a")], list[tagged("a") | tagged("b")]),
    "a third model": (list[A | B], list[A | B | model("C")]),
    "a renamed class": (fields(), fields(name="Purchase")),
    "a limit of pydantic": (list[model(id=int)], list[model(id=(int, pydantic.Field(gt=5)))]),
}
HARMFUL = {
    "a required field": (fields(), fields(("note", str)), "note is new and a required field"),
    "a varying default": (fields(), fields(("key", UUID, field(default_factory=uuid4))), "key is new .* varies"),
    "a removed field": (fields(("note", str, "")), fields(), r"stores value:list\[\]\.note, .* which this code lacks"),
    "another default": (fields(("n", int, 1)), fields(("n", int, 2)), "default 1, not as a field with the default 2"),
    "another type": (list[int], list[float], "int"),
    "a key type": (dict[int, str], dict[str, int], "int|str"),
    "a limit of msgspec": (list[int], list[Annotated[int, msgspec.Meta(gt=0)]], "int"),
    "a member that takes a number": (list[enum.Enum("E", "A B")], list[enum.Enum("E", "A C B")], "named B"),
    "a model for a dataclass": (fields(), list[model(id=int)], "as a record, not as a model"),
    "a renamed model in a union": (list[A | B], list[A | model("C")], "<B>"),
    "a reordered array": (
        list[NamedTuple("P", [("x", int), ("y", int)])],
        list[NamedTuple("P", [("y", int), ("x", int)])],
        "at position 0",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("edit", HARMLESS)
def test_an_addition_keeps_all_recorded_paths(edit):
    old, new = (machine_of(storing(each)) for each in HARMLESS[edit])
    new.check_stored_types(old.stored_types)
    assert old.stored_types.items() <= new.stored_types.items()


@pytest.mark.slow
@pytest.mark.parametrize("edit", HARMFUL)
def test_any_other_edit_of_a_stored_type_is_refused(edit):
    old, new, message = HARMFUL[edit]
    with pytest.raises(LevelMismatch, match=message):
        machine_of(storing(new)).check_stored_types(machine_of(storing(old)).stored_types)


def test_the_initial_value_of_a_collection_is_a_part_of_its_type():
    with pytest.raises(LevelMismatch, match="begins as empty"):
        machine_of(storing(list[int], [1])).check_stored_types(machine_of(storing(list[int])).stored_types)


@pytest.mark.virtual_time
@pytest.mark.parametrize("value", [5, 7])
async def test_a_scalar_attribute_follows_each_release_until_a_command_assigns_it(value):
    new = storing(int, 10, more=dict[str, int])
    leader = Leader(storing(int, 5), followers=[follower := machine_of(new)])
    follower.check_stored_types(leader.machine.stored_types)
    assert (follower.get_state().value, follower.digest()) == (10, leader.machine.digest())
    leader.app.store(value).result()
    for machine in (follower, restored(follower, new), restored(leader.machine, new)):
        assert (machine.get_state().value, machine.digest()) == (value, leader.machine.digest())


@pytest.mark.virtual_time
async def test_nodes_agree_on_their_hashes_before_an_addition_is_recorded():
    old, new = HARMLESS["a field with a default"]
    leader = Leader(storing(old))
    leader.app.store([old.__args__[0](1)]).result()
    apply(follower := machine_of(storing(new)), leader.log[0])
    assert (follower.outcomes, follower.digest()) == (leader.machine.outcomes, leader.machine.digest())
    assert restored(follower, storing(new)).digest() == follower.digest()


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(("name", "added"), [("Renamed", []), ("Size", [("price", Decimal, Decimal(1))])])
async def test_a_record_inside_a_model_may_be_renamed_or_gain_a_field(name, added):
    def release(name, added):
        size = make_dataclass(name, [("width", int), *added], frozen=True)
        box = pydantic.create_model("Box", __config__={"frozen": True}, size=size)

        class Boxes(Replicated, run_on="leader"):
            queue: deque[box]
            counts: dict[box, int]

            @command
            def add(self) -> tuple[bool, int, int]:
                made = box(size=size(3))
                was_there = made in self.queue
                self.queue.append(made)
                self.counts[made] = self.counts.get(made, 0) + 1
                return was_there, self.counts[made], next(iter(self.counts)).size.width

        return Boxes

    old, new = release("Size", []), release(name, added)
    leader = Leader(old, followers=[follower := machine_of(new)])
    leader.app.add().result()
    machines = leader.machine, follower, machine_of(new), machine_of(old)
    for source, target in zip(machines[:2], machines[2:], strict=True):
        await target.restore(meta_at(1), stream(await chunks_of(source)))  # its keys are checked in a thread
    assert len({each.digest() for each in machines}) == 1
    for kind, machine in zip((old, new, new, old), machines, strict=True):
        assert Leader(kind, machine).app.add().result() == (True, 2, 3)


# --- rehearse and check_upgrade ---------------------------------------------------------------------------------------


def counter(run_on="all", **options):
    class Counter(Replicated, run_on=run_on, **options):
        count: int

        @command
        def add(self) -> int:
            self.count += 1
            return self.count

    return Counter


def test_rehearse_demands_determinism_only_below_the_switch():
    class Clock(Replicated, run_on="leader", since=2):
        times: dict[UUID, float]

        @command
        def note(self, again: bool = True) -> None:
            self.times[uuid4()] = time.time()
            if again:
                self.after(seconds=5).note(False)

        @command
        def forget(self) -> None:
            self.after(seconds=5)

        @query
        def count(self) -> int:
            return len(self.times)

    clock = rehearse(Clock)
    clock.note().result()
    advance(clock, seconds=5)
    assert clock.count().result() == 2
    with pytest.raises(AssertionError, match=r"forget\(\) .*after"):
        clock.forget().result()
    with pytest.raises(AssertionError, match="nodes would differ"):
        rehearse(Clock, level=1).note().result()


@pytest.mark.slow
def test_check_upgrade_compares_stored_types_and_timers_but_not_methods():
    old, new = shop(record(dataclass), False), shop(record(dataclass, currency="EUR"), True)
    check_upgrade(old, new, lambda app: (app.later().result(), advance(app, seconds=1)))
    with pytest.raises(AssertionError, match=r"cannot run a timer for place\(\).*'note'"):
        check_upgrade(new, old, lambda app: (app.later(note="soon").result(), advance(app, seconds=1)))
    old, new = HARMLESS["a field with a default"]
    check_upgrade(storing(old), storing(new), lambda app: app.store([old.__args__[0](1)]).result())
    with pytest.raises(AssertionError, match=r"price, .* which this code lacks; stored types may only grow"):
        check_upgrade(storing(new), storing(old), lambda app: None)


def test_check_upgrade_finds_stored_keys_that_need_their_code():
    @dataclass(frozen=True)
    class Size:
        width: int

        def __post_init__(self):
            object.__setattr__(self, "area", self.width**2)

    class Sizes(Replicated, run_on="all"):
        sizes: dict[str, set[Size]]

        @command
        def add(self) -> None:
            self.sizes["a"] = {Size(2)}

    class Switched(Sizes, run_on="leader", since=2):
        pass

    with pytest.raises(AssertionError, match="sizes cannot be switched to the leader: the key"):
        check_upgrade(Sizes, Switched, lambda app: app.add().result())


@pytest.mark.slow
def test_check_upgrade_says_how_to_switch_a_class():
    def add(app):
        app.add().result()

    check_upgrade(counter(), counter(run_on="leader", since=2), add)
    with pytest.raises(AssertionError, match=r'every node has run .* write run_on="leader", since=2'):
        check_upgrade(counter(), counter(run_on="leader"), add)
    for new in (counter(run_on="leader"), counter(new_in={2: []})):
        with pytest.raises(AssertionError, match=r'on the leader; declare the class with run_on="leader", since=2'):
            check_upgrade(counter(run_on="leader", since=2), new, add)
