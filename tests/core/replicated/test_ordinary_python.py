"""Ordinary Python code in a replicated class either works on every node or fails only the call that runs it."""

import asyncio
import copy
import json
import logging
import signal
import sys
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, cached_property
from typing import Annotated, Any, ClassVar, TypedDict
from uuid import UUID

import attrs
import msgspec
import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.errors import BadCommand, CommandRejected, to_info
from raftkit_core.replicated.encoding.snapshot_frames import frame
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import check_upgrade, rehearse
from raftkit_core.testing.conformance.machine_case import meta_at, stream

CODE = []


class Scripted(Replicated, run_on="all"):
    """Runs the function that a test gives it."""

    @command
    def run(self) -> Any:
        return CODE[-1](self)

    @query
    def look(self) -> Any:
        return CODE[-1](self)


class Replica:
    def __init__(self, kind):
        self.machine = machine_type(kind)()

    def run(self, function):
        CODE[:] = [function]
        return self.machine.apply(self.machine.schema.methods["run"].call((), {}))

    def look(self, function):
        CODE[:] = [function]
        return self.machine.query({"type": "look"})

    def refuses(self, function, match):
        before = self.machine.digest()
        with pytest.raises(CommandRejected, match=match) as refused:
            self.run(function)
        assert self.machine.digest() == before
        return refused.value

    def restart(self, chunks=None):
        chunks, self.machine = chunks or self.machine.snapshot(), type(self.machine)()
        asyncio.run(self.machine.restore(meta_at(7), chunks))


def throw(error):
    raise error


def depth(count):
    return count and 1 + depth(count - 1)


# --- errors -----------------------------------------------------------------------------------------------------------


class Counts(Scripted):
    counts: dict[int, int]
    anything: dict[str, Any]


class Unprintable(Exception):
    def __str__(self):
        return str(self)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fail", "message"),
    [
        (lambda app: datetime.fromtimestamp(1800000000 * 10**9, UTC), "OSError|ValueError|OverflowError"),
        (lambda app: depth(10**6), "RecursionError"),
        (lambda app: app.run().result(), "RecursionError"),
        (lambda app: app.anything.update(me=app.anything), "RecursionError"),
        (lambda app: sys.exit(2), "SystemExit: 2"),
        (lambda app: throw(asyncio.CancelledError()), "CancelledError"),
        (lambda app: throw(Unprintable()), "Unprintable: .its text cannot be shown"),
        (lambda app: throw(ValueError("\ud800")), r"ValueError: \\ud800"),
        (lambda app: throw(CommandRejected(404, hint=object())), "404"),
        (lambda app: object(), "TypeError: the result cannot hold a value of type object"),
        (lambda app: app.anything.values(), "TypeError: the result cannot be an iterator or a view"),
        (lambda app: delattr(app, "counts"), "Counts.counts cannot be deleted"),
    ],
)
@pytest.mark.thorough(keep_one_in=3)
def test_any_exception_fails_only_its_command(fail, message, caplog):
    caplog.set_level(logging.DEBUG, "raftkit")
    replica = Replica(Counts)
    refusal = replica.refuses(lambda app: app.counts.update({len(app.counts): 1}) or fail(app), message)
    assert msgspec.json.encode(to_info(refusal))
    assert b"failed and changed nothing\nTraceback" in caplog.text.encode()
    assert replica.run(lambda app: app.counts.setdefault(0, 2)) == 2


@pytest.mark.parametrize("error", [SystemExit(2), asyncio.CancelledError(), CommandRejected("\ud800")])
def test_any_exception_fails_only_its_query(error):
    with pytest.raises(CommandRejected) as refused:
        Replica(Counts).look(lambda app: throw(error))
    assert msgspec.json.encode(to_info(refused.value))


def test_a_memory_error_stops_the_node():
    with pytest.raises(MemoryError):
        Replica(Counts).run(lambda app: throw(MemoryError()))


@pytest.mark.parametrize("call", [Replica.run, Replica.look])
def test_ctrl_c_during_a_call_propagates_as_keyboard_interrupt(call):
    signals = [signal.SIGINT]
    with pytest.raises(KeyboardInterrupt):
        call(Replica(Counts), lambda app: signals and signal.raise_signal(signals.pop()))


def test_the_recursion_limit_does_not_depend_on_the_stack_of_the_caller():
    def from_depth(count):
        return from_depth(count - 1) if count else Replica(Counts).run(lambda app: depth(most))

    most = sys.getrecursionlimit() - 30
    assert from_depth(0) == from_depth(500) == most


@pytest.mark.slow
def test_values_may_be_nested_500_deep():
    replica = Replica(Counts)
    replica.run(lambda app: app.anything.update(a=json.loads("[" * 499 + "1" + "]" * 499)))
    replica.restart()
    replica.run(lambda app: app.anything.update(a=[app.anything["a"]]))
    replica.refuses(lambda app: app.anything.update(a=[app.anything["a"]]), "nested deeper than 500")


# --- what would be lost -----------------------------------------------------------------------------------------------


@dataclass
class Entry:
    amount: int

    @cached_property
    def doubled(self):
        return 2 * self.amount


@dataclass
class Refund(Entry):
    reason: str = ""


@dataclass
class Order:
    size: int
    left: int = field(init=False)

    def __post_init__(self):
        self.left = self.size


class Cents(msgspec.Struct):
    price: int

    def __post_init__(self):
        self.price *= 100


@attrs.define
class Private:
    _count: int = 0


class Row(TypedDict):
    name: str


class Books(Scripted):
    entries: list[Entry] = [Entry(1)]  # noqa: RUF012
    orders: dict[str, Order] = {"a": Order(10)}  # noqa: RUF012
    prices: list[Cents]
    private: Private = Private()
    rows: list[Row]
    ids: dict[UUID, int] = {UUID(int=1): 1}  # noqa: RUF012

    @command
    def post(self, entry: Entry) -> None:
        self.entries.append(entry)


def changed(record, **fields):
    vars(record).update(fields)
    return record


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda app: app.entries.append(Refund(5)), "a Refund would be restored as a Entry"),
        (lambda app: changed(app.entries[0], note="x"), "Entry.note: it is no declared field"),
        (lambda app: app.entries.append({"amount": 1, "note": "x"}), "Entry has no field note"),
        (lambda app: changed(app.orders["a"], left=6), "Order.left: 6 would be restored as 10"),
        (lambda app: app.orders.update(b=changed(Order(10), left=6)), "Order.left: 6 would be restored as 10"),
        (lambda app: app.orders.update(b=changed(copy.copy(changed(Order(1), left=6)), size=2)), "Order.left: 6"),
        (lambda app: setattr(app.private, "_count", 1), "Private._count: 1 would be restored as 0"),
        (lambda app: app.rows.append({"name": "a", "age": 3}), "of 2 keys, 1 would be restored"),
        (lambda app: app.ids.update({str(UUID(int=1)): 2}), "two keys would be restored as the same one"),
    ],
)
def test_a_command_whose_change_would_be_lost_is_refused(change, message):
    Replica(Books).refuses(change, f"TypeError: Books.*{message}")


def test_a_post_init_that_would_change_its_own_output_has_its_effect_once():
    replica = Replica(Books)
    replica.run(lambda app: app.prices.append(Cents(1)))
    replica.restart()
    replica.run(lambda app: app.prices.append(Cents(2)))
    assert replica.look(lambda app: [each.price for each in app.prices]) == [100, 200]


def test_derived_fields_and_cached_properties_of_records_are_recomputed():
    replica = Replica(Books)
    replica.run(lambda app: app.orders.update(a=changed(app.orders["a"], size=3), b=changed(Order(1), size=4)))
    assert replica.look(lambda app: [each.left for each in app.orders.values()]) == [3, 4]
    replica.run(lambda app: changed(app.entries[0], amount=app.entries[0].doubled))
    assert replica.look(lambda app: app.entries[0].doubled) == 4


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda order: copy.deepcopy([order])[0]])
def test_a_derived_field_is_recomputed_in_a_changed_copy_of_a_record(copied):
    replica = Replica(Books)
    replica.run(lambda app: app.orders.update(b=changed(copied(app.orders["a"]), size=3)))
    assert replica.look(lambda app: [each.left for each in app.orders.values()]) == [10, 3]


def test_an_argument_that_would_lose_a_field_is_refused():
    with pytest.raises(BadCommand, match=r"does not know 'entry\.reason'"):
        rehearse(Books).post(Refund(5, "broken")).result()


# --- first values, constants and caches -------------------------------------------------------------------------------


class Habits(Scripted):
    hits: dict[str, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))  # noqa: RUF012
    words: dict[str, int] = Counter()  # noqa: RUF012
    recent: dict[str, int] = OrderedDict(a=1, b=2)  # noqa: RUF012
    top: int
    RATES = {"eur": [1]}  # noqa: RUF012
    computed: ClassVar[list[str]] = []

    @cached_property
    def squares(self):
        self.computed.append("squares")
        return [0, 1, 4]

    @cached_property
    def doubled(self):
        return 2 * self.top

    @cached_property
    def fourfold(self):
        return 2 * self.doubled

    @cache  # noqa: B019
    def tripled(self):
        return 3 * self.top


def test_an_initial_value_keeps_its_behaviour_after_a_restore():
    replica = Replica(Habits)
    for name in "ab":
        replica.run(lambda app, name=name: app.hits[name][name].append(1))
        replica.run(lambda app: app.words.update("xxy"))
        replica.run(lambda app: app.recent.move_to_end("a"))
        replica.restart()
    assert replica.look(lambda app: app.hits["c"]["c"]) == []
    assert replica.look(lambda app: app.hits) == {"a": {"a": [1]}, "b": {"b": [1]}}
    assert replica.look(lambda app: [*app.words.most_common(1)[0], *app.recent]) == ["x", 4, "b", "a"]


def test_an_attribute_without_annotation_can_be_read_but_not_changed():
    replica = Replica(Habits)
    replica.refuses(lambda app: app.RATES["eur"].append(2), "Habits.RATES is no annotated attribute")
    replica.refuses(lambda app: app.squares.append(9), "Habits.squares is no annotated attribute")
    replica.look(lambda app: app.RATES.clear())
    assert replica.run(lambda app: [app.RATES, app.squares]) == [{"eur": [1]}, [0, 1, 4]]


def test_only_cached_values_that_do_not_read_the_state_outlive_a_call():
    replica = Replica(Habits)
    Habits.computed.clear()
    for top in (1, 2):
        replica.run(lambda app, top=top: delattr(app, "doubled") or setattr(app, "top", top))
        found = replica.look(lambda app: [app.doubled, app.tripled(), app.fourfold, app.squares[2]])
        assert found == [2 * top, 3 * top, 4 * top, 4]
    assert Habits.computed == ["squares"]


def test_a_method_may_have_the_name_of_a_type():
    class Names(Replicated, run_on="all"):
        known: list[str]

        @command
        def set(self, names: set[str]) -> None:
            self.known = sorted(names)

        @query
        def list(self) -> list[str]:
            return self.known

    names = rehearse(Names)
    names.set({"b", "a"}).result()
    assert names.list().result() == ["a", "b"]


def test_check_upgrade_detects_a_type_change_inside_annotated():
    class Old(Scripted):
        stock: Annotated[dict[str, int], msgspec.Meta(description="pieces")]

    class New(Scripted):
        stock: Annotated[dict[str, float], msgspec.Meta(description="pieces")]

    with pytest.raises(AssertionError, match=r"state\.stock was dict\(str, int\)"):
        check_upgrade(Old, New, lambda old: None)


def test_a_snapshot_with_values_that_do_not_fit_opens_with_a_warning(caplog):
    class Limited(Scripted):
        seats: Annotated[list[Entry], msgspec.Meta(max_length=1)]
        stock: dict[UUID, Annotated[int, msgspec.Meta(ge=0)]]

    held = {"seats": [Entry(1), Entry("two")], "stock": {UUID(int=1): -1}}
    replica = Replica(Limited)
    replica.restart(stream([frame(name, msgspec.msgpack.encode(value)) for name, value in held.items()]))
    assert caplog.text.count("does not fit its type") == 2
    assert replica.run(lambda app: {"seats": app.seats, "stock": app.stock} == held)
    replica.refuses(lambda app: app.seats.append(Entry(3)), "length <= 1")
    replica.run(lambda app: app.seats.pop() and app.stock.update({UUID(int=2): 5}))
    assert replica.look(lambda app: [len(app.seats), *app.stock.values()]) == [1, -1, 5]


# --- cost -------------------------------------------------------------------------------------------------------------


class Key(msgspec.Struct, frozen=True):
    """Counts how often it is hashed."""

    number: int
    hashed: ClassVar[list[int]] = []

    def __hash__(self):
        self.hashed.append(self.number)
        return self.number


class Large(Scripted):
    flat: dict[Key, int]
    tags: Annotated[set[Key], msgspec.Meta(description="all", max_length=9999)] | None
    nested: dict[str, dict[Key, set[Key]]]
    row: list[str]


def test_a_command_hashes_only_the_keys_it_touches_even_after_a_query_or_a_failure():
    def fill(app):
        keys = [Key(number) for number in range(2000)]
        app.flat, app.tags = dict.fromkeys(keys, 0), set(keys)
        app.nested["a"] = {key: set() for key in keys} | {Key(0): set(keys)}

    def touch(app):
        app.flat[Key(-1)] = app.flat.pop(Key(5))
        app.tags ^= {Key(-1), Key(5)}
        app.nested["a"][Key(0)].add(Key(-1))
        del app.nested["a"][Key(5)]

    replica = Replica(Large)
    replica.run(fill)
    replica.look(lambda app: [len(app.tags), len(list(app.nested["a"].values()))])
    Key.hashed.clear()
    with pytest.raises(CommandRejected, match="KeyError"):
        replica.run(lambda app: touch(app) or touch(app))
    replica.run(touch)
    assert set(Key.hashed) == {-1, 0, 5}


def test_a_large_list_gets_one_warning(caplog):
    replica = Replica(Large)
    for _ in range(3):
        replica.run(lambda app: app.row.extend(["0123456789"] * 5000))
    (warning,) = caplog.messages
    assert warning.startswith("Large.row has a large value")
    assert "deque[T]" in warning
