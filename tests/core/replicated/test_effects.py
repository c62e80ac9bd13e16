"""The working copy of a class with ``run_on="leader"``, and its effects."""

import enum
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from core.replicated.working_copies import Leader, apply, machine_of, no_checkpoints, on_leader, restored
from raftkit_core import Part, Replicated, command, query
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.leader import effects, working_state
from raftkit_core.replicated.leader.effects import Assignment, decode_effect
from raftkit_core.replicated.machine import machine_type
from raftkit_core.replicated.tracking import hashing
from raftkit_core.replicated.tracking.timers import Fire
from raftkit_core.testing.conformance.machine_case import batch_of

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def without_waiting(monkeypatch):
    no_checkpoints(monkeypatch)


def call(kind, name, *args):
    return kind.__raftkit__.methods[name].call(args, {})


class TooFew(Exception):
    pass


class Shop(Replicated, run_on="leader"):
    orders: dict[UUID, datetime]
    numbers: dict[int, int]
    groups: dict[int, dict[int, list[int]]]
    archive: dict[int, dict[int, list[int]]]

    @command
    def place(self) -> UUID:
        self.orders[key := uuid4()] = datetime.now(UTC)
        return key

    @command
    def refuse(self) -> None:
        self.orders.clear()
        error = TooFew("only 3")
        error.left = 3
        raise error

    @command
    def huge(self) -> int:
        self.orders.clear()
        return 2**70

    @command
    def fill(self, count: int) -> None:
        self.numbers = dict.fromkeys(range(count), 1)

    @command
    def prune(self, start: int) -> None:
        for key in list(self.numbers)[start:]:
            del self.numbers[key]

    @command
    def group(self, key: int) -> None:
        self.groups.setdefault(key, {}).setdefault(0, []).append(key)

    @command
    def close(self) -> None:
        self.archive, self.groups = self.groups, {}

    @query
    def sizes(self) -> tuple[int, int]:
        return len(self.orders), len(self.numbers)

    @query
    def scribble(self) -> None:
        self.groups[0][0].append(-1)
        DURING_QUERY.pop()()


DURING_QUERY = []


async def test_followers_get_the_random_values_of_the_leader():
    leader = Leader(Shop, followers=[follower := machine_of(Shop)])
    key = leader.app.place().result()
    assert list(follower.get_state().orders) == [key]
    assert follower.get_state() == leader.machine.get_state()


async def test_a_refusal_reaches_every_node_with_its_attributes_and_changes_nothing():
    leader = Leader(Shop)
    leader.app.place().result()
    with pytest.raises(TooFew, match="only 3"):
        leader.app.refuse().result()
    refusal = apply(machine_of(Shop), leader.log[-1])
    assert (refusal.raised, refusal.attributes) == ("TooFew", {"left": 3})
    with pytest.raises(TypeError, match="the result cannot be encoded"):
        leader.app.huge().result()
    assert leader.app.sizes().result() == (1, 0)


@pytest.mark.slow
@pytest.mark.thorough
async def test_a_large_effect_is_prepared_in_steps_and_becomes_visible_at_once(monkeypatch):
    leader = Leader(Shop, followers=[follower := machine_of(Shop)])
    leader.app.fill(100_000).result()
    effect, seen = leader.run(call(Shop, "prune", 1)), []

    async def look(*_):
        seen.append(follower.query(call(Shop, "sizes"))[1])

    monkeypatch.setattr("raftkit_core.util.checkpoint._Scheduler.take", look)
    await follower.apply(batch_of(1, [follower.decode_effect(effect)]))
    assert len(seen) > 10
    assert set(seen) == {100_000}
    assert follower.get_state().numbers == {0: 1}


async def test_the_old_and_the_new_value_of_a_long_list_are_hashed_in_different_steps(monkeypatch):
    class Row(Replicated, run_on="leader"):
        row: list[int]

        @command
        def extend(self, count: int) -> None:
            self.row += range(count)

    leader, events = Leader(Row), []
    leader.app.extend(effects.LONG_LIST_ITEMS + 1).result()
    leader.keep(leader.run(call(Row, "extend", 1)))

    async def pause(*_):
        events.append("pause")

    monkeypatch.setattr("raftkit_core.util.checkpoint._Scheduler.take", pause)
    monkeypatch.setattr(effects, "entry_hash", lambda *each: events.append("hash") or hashing.entry_hash(*each))
    leader.apply()
    assert [event for event, _ in groupby(events)].count("hash") == 2
    restored(leader.machine, Row)  # checks the hash


async def test_emptying_a_dict_and_reading_a_record_are_logged_briefly():
    class Reading(Shop):
        @command
        def total(self) -> int:
            return sum(len(each) for group in self.groups.values() for each in group.values())

    leader = Leader(Reading)
    leader.app.fill(1000).result()
    for key in range(20):
        leader.app.group(key).result()
    leader.app.prune(0).result()
    assert leader.app.total().result() == 20
    assert max(map(len, leader.log[-2:])) < 40


class Labels(Replicated, run_on="leader"):
    by_number: dict[int, str | int | tuple[int, ...] | None]

    @command
    def put(self, key: Any, value: Any, removals: int = 0) -> list[int]:
        for _ in range(removals):
            self.by_number[int(key)] = None
            del self.by_number[key]
        self.by_number[key] = 2**70 if value == "huge" else value
        return list(self.by_number)

    @command
    def put_and_repeat(self, key: int) -> None:
        self.by_number[key] = "first"
        self.after(ms=1).put(key, "second")

    @query
    def see(self) -> list[Any]:
        return list(self.by_number.items())


@pytest.mark.parametrize(
    ("arguments", "is_short", "expected"),
    [
        ((3, "new"), True, [[1, None], [2, [2]], [3, "new"]]),
        ((1, 7), True, [[1, 7], [2, [2]]]),
        ((2, 7), False, [[1, None], [2, 7]]),
        ((1, 7, 1), False, [[2, [2]], [1, 7]]),
        ((3.0, 7, 1), False, None),
        (("1", 7), False, None),
        ((1, 0.5), False, None),
        ((1, "huge"), False, None),
    ],
)
async def test_one_plain_value_for_a_dict_has_a_short_effect_with_the_same_rules(arguments, is_short, expected):
    leader = Leader(Labels, followers=[follower := machine_of(Labels)])
    for key, value in (1, None), (2, [2]):
        leader.write(call(Labels, "put", key, value))
    before = leader.app.see().result()
    with suppress(CommandRejected):
        leader.write(call(Labels, "put", *arguments))
    assert isinstance(decode_effect(leader.log[-1]), Assignment) == is_short
    assert msgspec.json.encode(leader.app.see().result()) == msgspec.json.encode(expected or before)
    assert follower.digest() == leader.machine.digest() == restored(follower, Labels).digest()


class Archiving(Replicated, run_on="leader"):
    current: dict[int, int]
    archive: dict[int, dict[int, int]]

    @command
    def keep(self) -> int:
        self.archive[0] = self.current
        return len(self.archive[0])

    @command
    def count(self) -> int:
        self.current[0] = self.current.get(0, 0) + 1
        return self.current[0]


async def test_an_attribute_that_was_read_inside_another_keeps_its_unapplied_changes(monkeypatch):
    monkeypatch.setattr(working_state, "KEPT_ITEMS", 0)
    leader = Leader(Archiving)
    for name in "keep", "count":
        leader.keep(leader.run(call(Archiving, name)))
    leader.apply(left=1)
    assert leader.write(call(Archiving, "count")) == 2


async def test_a_command_that_assigns_one_value_keeps_its_timer():
    leader = Leader(Labels)
    leader.write(call(Labels, "put_and_repeat", 1))
    leader.write(Fire())
    assert (dict(leader.app.see().result()), leader.machine.timers.count) == ({1: "second"}, 0)


@pytest.mark.slow
async def test_the_leader_keeps_each_value_once_and_gives_small_copies_back(monkeypatch):
    monkeypatch.setattr(working_state, "KEPT_ITEMS", 64 * (working_state.CONTAINER_ITEMS + 1))
    leader = Leader(Shop)
    for key in [*range(300), *range(300)]:
        leader.app.group(key).result()
    working, committed = leader.copy._state.root["groups"], leader.machine._state.root["groups"]
    copies = [key for key in working if dict.get(working, key) is not committed[key]]
    assert 0 < len(copies) <= 64 + 1
    assert all(dict.get(working[key], 0) is dict.get(committed[key], 0) for key in copies)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "arguments"), [("group", (0,)), ("close", ())])
async def test_a_command_in_another_thread_does_not_see_what_a_query_changes(name, arguments):
    leader = Leader(Shop)
    leader.app.group(0).result()
    thread = threading.Thread(target=lambda: leader.keep(leader.run(call(Shop, name, *arguments))))
    DURING_QUERY.append(lambda: (thread.start(), time.sleep(0.05)))
    leader.app.scribble().result()
    thread.join()
    leader.apply()
    state = leader.machine.get_state()
    assert state.groups | state.archive == {0: {0: [0] * (1 + len(arguments))}}


async def test_a_container_that_a_failed_inner_command_has_replaced_is_changed_once():
    class Lines(Replicated, run_on="leader"):
        lines: deque[int]

        @command
        def reset(self) -> None:
            self.lines = deque()
            raise ValueError

        @command
        def add(self) -> None:
            with suppress(ValueError):
                self.reset().result()
            self.lines.appendleft(1)

    leader = Leader(Lines, followers=[follower := machine_of(Lines)])
    leader.app.add().result()
    assert restored(follower, Lines).get_state().lines == deque([1])


async def test_a_library_that_reads_a_dict_directly_gets_copies():
    class Line(msgspec.Struct):
        cents: int

    class Cart(Replicated, run_on="leader"):
        lines: dict[str, dict[str, Line]]

        @command
        def add(self) -> None:
            self.lines["ann"] = {"bolt": Line(100)}

        @command
        def halve(self) -> None:
            msgspec.convert(self.lines, dict[str, dict[str, Line]])["ann"]["bolt"].cents //= 2

    leader = Leader(Cart, followers=[follower := machine_of(Cart)])
    leader.app.add().result()
    leader.keep(leader.run(call(Cart, "halve")))
    assert leader.machine.get_state().lines == {"ann": {"bolt": Line(100)}}
    leader.apply()
    assert follower.get_state().lines == leader.machine.get_state().lines == {"ann": {"bolt": Line(50)}}


# --- records with code ------------------------------------------------------------------------------------------------

RUNS = []


class Colour(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Size:
    width: int = 2

    def __post_init__(self):
        RUNS.append("post_init")
        object.__setattr__(self, "area", self.width**2)


class Parcel(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(use_enum_values=True)

    colour: Colour
    place: str
    _label: str = ""

    @pydantic.field_validator("place")
    @classmethod
    def as_path(cls, place):
        RUNS.append("validator")
        return Path(place)

    def model_post_init(self, context):
        RUNS.append("model_post_init")
        self._label = f"{self.colour} parcel"


class Depot(Replicated, run_on="leader"):
    sizes: list[Size]
    waiting: deque[Parcel]
    shelves: dict[int, dict[str, Parcel]]

    @command
    def bring(self, width: int) -> None:
        self.sizes.append(Size(width))
        self.waiting.append(parcel := Parcel(colour=Colour.RED, place="/a"))
        self.shelves[width] = {"top": parcel}

    @command
    def send(self) -> bool:
        parcel = Parcel(colour=Colour.RED, place="/a")
        self.waiting.remove(parcel)
        self.shelves[0] = self.shelves.pop(3)
        return parcel in self.waiting and self.shelves[4] == {"top": parcel}

    @query
    def look(self) -> str:
        parcel = self.shelves[0]["top"]
        return f"{self.sizes[0].area} {parcel._label} {parcel.colour!r} {parcel.place.name} {len(self.waiting)}"


async def test_no_code_runs_for_effects_and_snapshots_yet_methods_get_complete_records():
    leader = Leader(Depot)
    leader.app.bring(3).result()
    leader.app.bring(4).result()
    assert leader.app.send().result()
    RUNS.clear()
    follower = machine_of(Depot)
    for effect in leader.log:
        apply(follower, effect)
    machines = leader.machine, follower, restored(follower, Depot)
    assert len({each.digest() for each in machines}) == 1
    assert RUNS == []
    assert {each.query(call(Depot, "look")) for each in machines} == {"9 red parcel 'red' a 1"}


async def test_the_default_of_an_added_field_is_made_without_its_code():
    def release(is_new):
        @dataclass
        class Box:
            name: str
            if is_new:
                size: Size = field(default_factory=Size)

        class Boxes(Replicated, run_on="leader"):
            boxes: list[Box]

            @command
            def add(self) -> None:
                self.boxes.append(Box("a"))

            @query
            def area(self) -> int:
                return self.boxes[0].size.area

        return Boxes

    new = release(True)
    leader = Leader(release(False), followers=[follower := machine_of(new)])
    leader.app.add().result()
    restored(leader.machine, new)  # makes the readers, which make each default once
    RUNS.clear()
    leader.app.add().result()
    assert RUNS == []
    assert follower.query(call(new, "area")) == 4


async def test_hashing_an_effect_does_not_compare_records():
    @dataclass
    class Money:
        cents: int

        def __eq__(self, other):
            return self.cents == other.cents

    @dataclass
    class Offer:
        price: Money | None = None
        share: float = 0

    class Offers(Replicated, run_on="leader"):
        offers: list[Offer]

        @command
        def add(self, offer: Offer) -> None:
            self.offers.append(offer)

    leader = Leader(Offers, followers=[follower := machine_of(Offers)])
    leader.app.add(Offer(Money(5))).result()
    assert restored(follower, Offers).get_state().offers == [Offer(Money(5))]


@pytest.mark.parametrize("key", [float("nan"), Size(1)])
async def test_a_key_that_other_nodes_could_not_make_or_find_fails_the_command(key):
    class Keys(Replicated, run_on="leader"):
        keys: set[type(key)]

        @command
        def add(self) -> None:
            self.keys.add(key)

    with pytest.raises(TypeError, match=r"Keys\.keys: the key .* is not equal to one that is made from its fields"):
        Leader(Keys).app.add().result()


@dataclass(eq=False)
class Unequal:
    name: str


@pytest.mark.parametrize(("kind", "problem"), [(Unequal, "compared by identity"), (Parcel, "private attributes")])
async def test_a_key_type_that_cannot_be_restored_is_refused_at_definition(kind, problem):
    with pytest.raises(ConfigError, match=f"keys cannot be restored: {kind.__name__} .* {problem}"):

        class Keys(Replicated, run_on="leader"):
            keys: set[kind]


@pytest.mark.parametrize(
    "options", [{"run_on": "follower"}, {"since": 0}, {"run_on": "leader", "since": 0}, {"run_on": "all", "since": 2}]
)
async def test_wrong_options_are_refused(options):
    with pytest.raises(ConfigError, match=r"App has (run_on|since)="):
        type("App", (Replicated,), {}, **options)


async def test_a_part_that_runs_on_the_leader_needs_such_a_holder():
    class Dice(Part, run_on="leader"):
        last: int

    with pytest.raises(ConfigError, match='part with run_on="leader"'):

        class Game(Replicated, run_on="all"):
            dice: Dice


# --- timers -----------------------------------------------------------------------------------------------------------


class Alarms(Replicated, run_on="all"):
    rung: list[Any]

    @command
    def act(self, seed: int, note: str = "") -> list[Any]:
        random, seen = Random(seed), []
        self.rung.append(seed)
        for _ in range(random.randrange(4)):
            key, ms, then = random.randrange(6), random.randint(1, 12), random.getrandbits(16)
            match random.randrange(6):
                case 0 | 1:
                    self.after(ms=ms, key=random.choice((key, None))).act(then)
                case 2:
                    self.every(ms=ms, key=key).act(then)
                case _:
                    seen += self.timer_due_ms(key), self.cancel_timer(key), self.new_id()
        if random.random() < 0.2:
            raise random.choice((ValueError, RecursionError))  # the latter makes the command run again
        return seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.thorough(keep_one_in=3)
async def test_timers_on_a_working_copy_do_what_they_do_on_every_node(seed):
    random, kind, plain = Random(seed), on_leader(Alarms), machine_type(Alarms)()
    leader, expected, results = Leader(kind, followers=[follower := machine_of(kind)]), [], []
    for _ in range(200):
        arguments = None if random.random() < 0.5 else random.getrandbits(16)
        effect = leader.run(Fire() if arguments is None else call(kind, "act", arguments))
        if random.random() < 0.1:
            leader.copy.undo()
            continue
        leader.keep(effect)
        plain.log_index, plain.time_ms = len(leader.log), leader.time_ms
        try:
            expected.append(plain.apply(Fire() if arguments is None else call(Alarms, "act", arguments)))
        except CommandRejected as refusal:
            expected.append(refusal)
        results += leader.apply(random.randrange(12))
    results += leader.apply()
    assert repr(results) == repr(expected)
    assert follower.get_state().rung == plain.get_state().rung
    pending = [each for each in follower.timers if not each.is_parked]
    assert [each.position() for each in pending] == [each.position() for each in plain.timers]
    assert leader.copy._timers.count == plain.timers.count + len(follower.timers.failed)


async def test_a_timer_whose_effect_is_refused_is_parked_and_changes_nothing():
    class Later(Shop):
        @command
        def place_later(self) -> None:
            self.after(ms=1).place()

    leader = Leader(Later)
    leader.app.place_later().result()
    leader.run(Fire())
    leader.keep(leader.copy.reject(CommandRejected("too large")))
    assert leader.apply() == [None]
    assert [each.is_parked for each in leader.machine.timers] == [True]
    assert leader.app.sizes().result() == (0, 0)


class Swapper(Replicated, run_on="all"):
    first: dict[int, dict[int, int]]
    second: dict[int, dict[int, int]]

    @command
    def fill(self) -> None:
        self.first[1] = {1: 1}

    @command
    def swap(self) -> None:
        self.first[1][1] = 2
        self.second[1] = self.first[1]
        self.first = self.second


async def test_a_dict_that_returns_to_its_path_inside_another_dict_changes_the_hash_once():
    kind = on_leader(Swapper)
    leader = Leader(kind)
    leader.write(call(kind, "fill"))
    leader.write(call(kind, "swap"))
    restored(leader.machine, kind)

    every_node = machine_type(Swapper)()
    every_node.apply(call(Swapper, "fill"))
    every_node.apply(call(Swapper, "swap"))
    assert every_node._state.rules >= Rules.EXACT
    assert every_node._state.hash == sum(every_node._state.hashes())
