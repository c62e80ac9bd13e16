"""A failed command changes nothing, whatever it did before it failed. A snapshot captures the state at one moment."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkit_core import Replicated, command, query
from raftkit_core.errors import CommandRejected, ConfigError
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing.conformance.machine_case import batch_of, chunks_of, meta_at, stream

GOLDEN = Path(__file__).parents[2] / "released/golden" / "replicated-class.hex"


class Box(msgspec.Struct):
    size: int = 0
    items: list[int] = []


class Room(Replicated, run_on="all"):
    numbers: dict[int, int]
    boxes: dict[int, Box]
    lists: dict[int, list[int]]
    row: list[Box]
    tags: set[int]
    best: Box = Box()
    total: int = 0

    @command
    def run(self, steps: list[tuple[int, int, int]], fails: bool) -> None:
        for kind, key, value in steps:
            CHANGES[kind % len(CHANGES)](self, key, value)
        if fails:
            raise ValueError("it fails at last")

    @query
    def change(self) -> None:
        self.numbers[1] = 1


def _sort(room: Room, key: int, value: int) -> None:
    room.row.sort(key=lambda box: (box.size * value) % 7)


def _refill(room: Room, key: int, value: int) -> None:
    room.numbers = {value: key, key: value}


def _pop_first(room: Room, key: int, value: int) -> None:
    if room.numbers:
        del room.numbers[next(iter(room.numbers))]


def _through_values(room: Room, key: int, value: int) -> None:
    for box in room.boxes.values():
        box.items.append(value)


def _through_a_copy(room: Room, key: int, value: int) -> None:
    for held in {**room.lists}.values():
        held.append(key)


CHANGES: list[Callable[[Room, int, int], Any]] = [
    lambda room, key, value: room.numbers.__setitem__(key, value),
    lambda room, key, value: room.numbers.pop(key, None),
    lambda room, key, value: room.numbers.update({key: value, value: key}),
    lambda room, key, value: room.numbers and room.numbers.popitem(),
    lambda room, key, value: room.numbers.clear(),
    lambda room, key, value: room.boxes.setdefault(key, Box()).items.append(value),
    lambda room, key, value: setattr(room.boxes.get(key, Box()), "size", value),
    lambda room, key, value: room.boxes.pop(key, None),
    lambda room, key, value: room.lists.setdefault(key, []).insert(0, value),
    lambda room, key, value: room.row.append(Box(key)),
    lambda room, key, value: room.row and setattr(room.row[-1], "size", value),
    lambda room, key, value: room.tags.symmetric_difference_update({key, value}),
    lambda room, key, value: room.best.items.append(key),
    lambda room, key, value: setattr(room, "total", room.total + value),
    lambda room, key, value: setattr(room, "best", Box(value)),
    _sort,
    _refill,
    _pop_first,
    _through_values,
    _through_a_copy,
]

small = st.integers(0, 5)
steps = st.lists(st.tuples(st.integers(0, len(CHANGES) - 1), small, small), max_size=8)


def state_of(machine: Any) -> Any:
    """Return the whole state in a comparable form that includes the order of dicts, but not the order of sets."""
    state = machine.get_state()
    held = {name: getattr(state, name) for name in state.__struct_fields__}
    held["tags"] = sorted(held["tags"])
    return repr(held)


def apply(machine: Any, index: int, *arguments: Any) -> Any:
    call = Room.__raftkit__.methods["run"].call(arguments, {})
    (result,) = machine.apply(batch_of(index, [call]))
    return result


@pytest.mark.slow
@settings(max_examples=50)
@given(st.lists(steps, max_size=4), steps)
@pytest.mark.thorough
def test_a_failed_command_changes_nothing(before: list[Any], failing: Any) -> None:
    machine = machine_type(Room)()
    for index, each in enumerate(before, 1):
        assert apply(machine, index, each, False) is None
    expected, digest = state_of(machine), machine.digest()
    result = apply(machine, 9, failing, True)
    assert isinstance(result, CommandRejected)
    assert result.raised == "ValueError"
    assert state_of(machine) == expected
    assert machine.digest() == digest


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(steps, max_size=4), st.lists(steps, max_size=4))
@pytest.mark.thorough
def test_a_restored_machine_applies_later_commands_like_the_original(before: list[Any], after: list[Any]) -> None:
    async def run() -> None:
        machine, other = machine_type(Room)(), machine_type(Room)()
        for index, each in enumerate(before, 1):
            apply(machine, index, each, False)
        view = machine.snapshot()
        expected = state_of(machine)
        for index, each in enumerate(after, 9):  # while the snapshot is written
            apply(machine, index, each, False)
        await other.restore(meta_at(8), stream([chunk async for chunk in view]))
        assert state_of(other) == expected
        for index, each in enumerate(after, 9):
            apply(other, index, each, False)
        assert other.digest() == machine.digest()

    asyncio.run(run())


def test_a_query_cannot_change_the_state() -> None:
    machine = machine_type(Room)()
    with pytest.raises(ConfigError, match="the state changes in a command only"):
        machine.query({"type": "change"})


def test_an_attribute_that_is_not_declared_is_refused() -> None:
    class Typo(Replicated, run_on="all"):
        total: int

        @command
        def add(self) -> None:
            self.totl = 1

    machine = machine_type(Typo)()
    (result,) = machine.apply(batch_of(1, [Typo.__raftkit__.methods["add"].call((), {})]))
    assert str(result).startswith("AttributeError: Typo.totl is not declared")


class Loose(Replicated, run_on="all"):
    """Each method puts a value into the state that cannot be encoded, or cannot be decoded again."""

    counts: dict[str, int]
    stock: dict[str, Annotated[int, msgspec.Meta(ge=0)]]
    boxes: dict[str, Box]
    row: list[int]
    box: Box
    total: int

    @command
    def put(self, change: int) -> None:
        self.row.append(1)
        self.boxes["a"] = Box()
        loose: Any = self
        [
            lambda: loose.counts.update(a=0.5),
            lambda: loose.counts.update(a=True),
            lambda: loose.counts.update({1: 1}),
            lambda: loose.counts.update(a=2**70),
            lambda: loose.counts.update({"\ud800": 1}),
            lambda: loose.stock.update(a=-1),
            lambda: loose.boxes.update(a="a"),
            lambda: setattr(loose.boxes["a"], "size", "a"),
            lambda: loose.boxes["a"].items.append("a"),
            lambda: loose.row.append("a"),
            lambda: loose.row.insert(0, 1.0),
            lambda: loose.row.__setitem__(0, 1.0),
            lambda: setattr(loose.box, "size", None),
            lambda: loose.box.items.append(object()),
            lambda: setattr(loose, "total", 1.5),
            lambda: setattr(loose, "row", {1: 1}),
            lambda: setattr(loose, "counts", {"a": "b"}),
        ][change]()


@pytest.mark.parametrize("change", range(17))
def test_a_command_that_stores_an_unrestorable_value_is_refused_and_undone(change: int) -> None:
    machine = machine_type(Loose)()
    put = Loose.__raftkit__.methods["put"]
    before = machine.digest()
    (result,) = machine.apply(batch_of(1, [put.call((change,), {})]))
    assert isinstance(result, CommandRejected), "it is in the state"
    assert result.raised == "TypeError"
    assert re.match(r"TypeError: Loose\.(counts|stock|boxes|row|box|total): ", result.message)
    assert machine.digest() == before


@pytest.mark.slow
async def test_a_large_dict_is_written_in_parts() -> None:
    machine, other = machine_type(Room)(), machine_type(Room)()
    apply(machine, 1, [(0, number, number) for number in range(30_000)], False)
    chunks = await chunks_of(machine)
    assert len(chunks) > 10
    assert max(map(len, chunks)) < 512 * 1024
    await other.restore(meta_at(1), stream(chunks))
    assert state_of(other) == state_of(machine)


class Stored(Replicated, run_on="all"):
    """All later releases of raftkit must be able to read the commands, results and snapshots of this class."""

    numbers: dict[str, int]
    boxes: dict[int, Box]
    row: list[int]
    tags: set[int]
    limit: int = 100

    @command
    def fill(self, name: str, *, count: int = 2) -> list[int]:
        for number in range(count):
            self.numbers[f"{name}{number}"] = number
            self.boxes[number] = Box(number, [1])
            self.row.append(number)
        self.tags.add(count)
        self.limit -= 1
        return self.row


async def test_commands_results_and_snapshots_match_the_golden_file() -> None:
    body, result, snapshot = (bytes.fromhex(line) for line in GOLDEN.read_text().split())
    machine, restored = machine_type(Stored)(), machine_type(Stored)()
    call = Stored.__raftkit__.methods["fill"].call(("ü",), {})
    assert machine.codec.encode_command(call) == body
    assert machine.codec.encode_result(machine.apply(machine.codec.decode_command(body))) == result
    header, *frames = await chunks_of(machine)
    assert b"<header>" in header
    assert b"".join(frames) == snapshot
    await restored.restore(meta_at(1), stream([snapshot]))
    assert restored.digest() == machine.digest()
