"""Levels of a state machine's code, derived from its types and ``new_in``."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Any, ClassVar

import msgspec
import pytest

from raftkit_core.errors import ConfigError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.state_machine.levels import Difference, Levels
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.system.machine import SYSTEM_LEVELS


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Part(msgspec.Struct, frozen=True):
    name: str
    weight: int = 0
    colour: Colour = Colour.RED


class Add(msgspec.Struct, frozen=True, tag="add"):
    part: Part
    count: Annotated[int, msgspec.Meta(ge=1)] = 1
    note: str = ""


class Remove(msgspec.Struct, frozen=True, tag="remove"):
    name: str


class Tree(msgspec.Struct):
    below: list[Tree] = []


class OlderPart(msgspec.Struct, frozen=True):
    """The earlier version of ``Part``, without the colour field."""

    name: str
    weight: int = 0


class OlderAdd(msgspec.Struct, frozen=True, tag="add"):
    part: OlderPart
    count: Annotated[int, msgspec.Meta(ge=1)] = 1


@dataclass(frozen=True)
class OlderShelf:
    parts: dict[str, OlderPart]


@dataclass(frozen=True)
class Shelf:
    parts: dict[str, Part]


def levels(new_in: dict[int, list[Any]] | None = None, oldest: int = 1, **types: Any) -> Levels:
    return Levels("parts/1", {"command": Add | Remove, "result": int, "state": Shelf} | types, new_in or {}, oldest)


def difference(newer: Levels, older: Levels, level: int = 1) -> Difference:
    found = newer.difference(older.description(level), level)
    assert found is not None
    return found


# --- what is read -----------------------------------------------------------------------------------------------------


def test_the_description_has_every_field_path_with_its_type_limit_and_default() -> None:
    assert levels().description(1) == {
        "command": "tagged",
        "command[add]": "map",
        "command[add].part": "map",
        "command[add].part.name": "str",
        "command[add].part.weight": "int = 0",
        "command[add].part.colour": "enum = 'red'",
        "command[add].part.colour['red']": "member",
        "command[add].part.colour['blue']": "member",
        "command[add].count": "int(ge 1) = 1",
        "command[add].note": "str = ''",
        "command[remove]": "map",
        "command[remove].name": "str",
        "result": "int",
        "state": "map",
        "state.parts": "dict(str, map)",
        "state.parts.name": "str",
        "state.parts.weight": "int = 0",
        "state.parts.colour": "enum = 'red'",
        "state.parts.colour['red']": "member",
        "state.parts.colour['blue']": "member",
    }


def test_the_order_of_declarations_and_the_names_of_classes_change_nothing() -> None:
    class Taken(msgspec.Struct, frozen=True, tag="remove"):
        name: str

    assert levels(command=Taken | Add).fingerprint(1) == levels().fingerprint(1)


def test_a_type_that_contains_itself_has_a_description() -> None:
    assert levels(command=Tree).description(1)["command.below"] == "list(as command) = default"


def test_types_that_only_the_codec_understands_are_left_out() -> None:
    class Unknown: ...

    assert levels(command=Unknown).description(1)["command"].endswith("Unknown")
    assert "state" not in levels(state=dict[Unknown, Unknown] | dict[str, int]).description(1)
    assert "result" not in levels(result=Any).description(1)


# Stores and nodes compare these fingerprints across releases of raftkit, Python and msgspec, so they must never change.
# Add a line for each new feature level.
@pytest.mark.parametrize(
    ("machine", "level", "fingerprint"),
    [
        (levels(), 1, "7ba6f9462247f816"),
        (Levels.of(KvStateMachine()), 1, "dbdb1365f8ef5528"),
        (SYSTEM_LEVELS, 1, "b9ef5d05c9d9370d"),
        (SYSTEM_LEVELS, 2, "b9ef5d05c9d9370d"),
        (SYSTEM_LEVELS, 3, "47b1e21b0eed3d28"),
    ],
)
def test_fingerprints_stay_as_they_were_released(machine: Levels, level: int, fingerprint: str) -> None:
    assert machine.fingerprint(level) == fingerprint


# --- a newer release --------------------------------------------------------------------------------------------------


class Move(msgspec.Struct, frozen=True, tag="move"):
    name: str
    shelf: str


def newer() -> Levels:
    return levels({2: [Move, (Add, "note"), (Part, "colour")], 3: [Colour.BLUE]}, command=Add | Remove | Move)


def test_declared_additions_are_not_part_of_earlier_levels() -> None:
    older = levels(command=OlderAdd | Remove, state=OlderShelf)

    assert newer().description(1) == older.description(1)
    assert newer().fingerprint(2) != newer().fingerprint(1)
    assert "command[add].part.colour['blue']" not in newer().description(2)
    assert "command[add].part.colour['blue']" in newer().description(3)


@pytest.mark.parametrize(
    ("command", "level"),
    [
        (Add(Part("bolt")), 1),
        (Add(Part("bolt"), note="heavy"), 2),
        (Add(Part("bolt", colour=Colour.BLUE)), 3),
        (Move("bolt", "top"), 2),
        ([Remove("bolt"), {"then": (Move("nut", "top"),)}], 2),
        (Shelf({"bolt": Part("bolt", colour=Colour.BLUE)}), 3),
    ],
)
def test_a_command_needs_the_level_of_the_newest_type_or_field_it_uses(command: Any, level: int) -> None:
    assert newer().needed(command) == level


def encoded(level: int, state: Any) -> bytes:
    return msgspec.msgpack.encode(newer().as_read_at(level, state))


def test_state_is_encoded_as_by_older_code_while_new_fields_are_unused() -> None:
    used, unused = Part("nut", colour=Colour.BLUE), Part("bolt", 3)

    assert encoded(1, {"nut": used, "bolt": unused}) == msgspec.msgpack.encode(
        {"nut": used, "bolt": OlderPart("bolt", 3)}
    )
    assert encoded(2, [unused]) == msgspec.msgpack.encode([unused])


class Point(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    x: int
    y: int = 0


class Place(msgspec.Struct, frozen=True, rename="camel", tag_field="kind", tag="place"):
    first_point: Point
    second_point: Point | None = None


def test_a_dataclass_is_encoded_as_older_code_would_too() -> None:
    @dataclass
    class Box:
        size: int
        note: str = ""
        parts: tuple[Part, ...] = ()

    newer = Levels("boxes/1", {"state": Box}, {2: [(Box, "note"), (Part, "colour")]})
    assert msgspec.json.encode(newer.as_read_at(1, [Box(1)])) == b'[{"size":1,"parts":[]}]'
    assert msgspec.json.encode(newer.as_read_at(1, Box(1, parts=(Part("a"),)))) == (
        b'{"size":1,"parts":[{"name":"a","weight":0}]}'
    )
    assert msgspec.json.encode(newer.as_read_at(1, Box(1, "new"))) == b'{"size":1,"note":"new","parts":[]}'
    assert msgspec.json.encode(newer.as_read_at(2, Box(1))) == msgspec.json.encode(Box(1))


def test_an_array_like_struct_keeps_its_field_positions() -> None:
    class Line(msgspec.Struct, frozen=True, array_like=True):
        x: int
        y: int = 0
        z: int = 0

    newer = levels({2: [(Line, "y")], 3: [(Line, "z")]}, command=Line)

    assert [msgspec.json.encode(newer.as_read_at(1, line)) for line in (Line(1), Line(1, 2), Line(1, 0, 3))] == [
        b"[1]",
        b"[1,2]",
        b"[1,0,3]",
    ]


def test_encoding_for_an_older_level_keeps_tags_renamed_fields_and_array_layout() -> None:
    place = levels({2: [(Point, "y"), (Place, "second_point")]}, command=Place)

    assert msgspec.json.encode(place.as_read_at(1, Place(Point(1)))) == b'{"kind":"place","firstPoint":["p",1]}'
    assert msgspec.json.encode(place.as_read_at(2, Place(Point(1)))) == msgspec.json.encode(Place(Point(1)))


# --- changes nobody declared ------------------------------------------------------------------------------------------


def test_an_undeclared_field_is_named_with_the_line_that_declares_it() -> None:
    found = difference(levels(), levels(command=OlderAdd | Remove, state=OlderShelf))

    assert found.what == "command[add].part.colour is new"
    assert found.hint == "say so in the newer code: new_in = {2: [(Part, 'colour'), (Add, 'note')]}"
    assert found.is_addition


def test_an_undeclared_command_or_member_is_named_once_not_with_its_fields() -> None:
    class One(Enum):
        RED = "red"

    class Two(Enum):
        RED = "red"
        BLUE = "blue"

    assert difference(levels(command=Add | Remove | Move), levels()) == (
        "command[move] is new",
        "say so in the newer code: new_in = {2: [Move]}",
        True,
    )
    assert difference(levels(command=Two), levels(command=One))[:2] == (
        "command['blue'] is new",
        "say so in the newer code: new_in = {2: [Two.BLUE]}",
    )


@pytest.mark.parametrize(
    ("more", "level", "released", "whole"),
    [
        ([], 1, None, "{2: [(Add, 'note'), Colour.BLUE, Move]}"),
        ([], 1, 2, "{2: [(Add, 'note'), Colour.BLUE], 3: [Move]}"),
        ([], 2, None, "{2: [(Add, 'note'), Colour.BLUE], 3: [Move]}"),
        ([Move], 2, None, "{2: [(Add, 'note'), Colour.BLUE], 3: [Move]}"),
    ],
    ids=["level 2 is not out yet", "level 2 is held", "level 2 is reached", "added to a level that is reached"],
)
def test_the_hint_shows_the_complete_new_in_declaration(
    more: list[Any], level: int, released: int | None, whole: str
) -> None:
    known = [(Add, "note"), Colour.BLUE]
    newer = levels({2: [*known, *more]}, command=Add | Remove | Move)

    found = newer.difference(levels({2: known}).description(level), level, released)

    assert found is not None
    assert found.hint == f"say so in the newer code: new_in = {whole}"


def test_removed_and_changed_fields_are_reported() -> None:
    class Remove(msgspec.Struct, frozen=True, tag="remove"):
        name: int

    gone, changed = difference(levels(command=Add), levels()), difference(levels(command=Add | Remove), levels())

    assert (gone.what, gone.is_addition) == ("command[remove] is gone", False)
    assert (changed.what, changed.is_addition) == ("command[remove].name was str, and is int", False)
    assert levels().difference(levels().description(1), 1) is None


# --- declarations that cannot be --------------------------------------------------------------------------------------


class Strict(msgspec.Struct, forbid_unknown_fields=True):
    more: int = 0


class Row(msgspec.Struct, array_like=True):
    first: int = 0
    last: int = 0


@pytest.mark.parametrize(
    ("new_in", "oldest", "said"),
    [
        ({1: [Move]}, 1, "level 1; new levels start at 2"),
        ({"2": [Move]}, 1, "level '2'"),
        ({2: ["Move"]}, 1, "'Move', which is not a type"),
        ({2: [(Add, "notes")]}, 1, "Add.notes, which is not a field with a default"),
        ({2: [(Add, "part")]}, 1, "Add.part, which is not a field with a default"),
        ({2: [(Add,)]}, 1, "a field is written as"),
        ({2: [(Strict, "more")]}, 1, "Strict forbids unknown fields"),
        ({2: [(Row, "first")]}, 1, "fields of Row; in an array_like type, newer ones come last"),
        ({2: []}, 3, "oldest_level is 3, the newest level is 2"),
        ({}, 0, "oldest_level is 0"),
    ],
)
def test_an_invalid_declaration_is_refused(new_in: Any, oldest: int, said: str) -> None:
    with pytest.raises(ConfigError) as raised:
        levels(new_in, oldest)
    assert said in raised.value.message
    assert raised.value.hint


# --- digests ----------------------------------------------------------------------------------------------------------


def test_newer_code_gives_the_digest_of_older_code_until_the_level_rises() -> None:
    class Older(SimpleStateMachine):
        name = "parts/1"
        state_type = dict[str, OlderPart]

        def __init__(self) -> None:
            self.parts: dict[str, Any] = {"bolt": OlderPart("bolt", 3)}

        def apply(self, command: Any) -> Any: ...

        def get_state(self) -> Any:
            return self.parts

        def set_state(self, state: Any) -> None: ...

    class Newer(Older):
        name = "parts/1"
        state_type = dict[str, Part]
        new_in: ClassVar = {2: [(Part, "colour")]}

        def __init__(self) -> None:
            self.parts = {"bolt": Part("bolt", 3)}

    newer = Newer()
    assert newer.digest() == Older().digest()
    newer.cluster_level = 2
    assert newer.digest() != Older().digest()
