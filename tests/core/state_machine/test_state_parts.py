"""Encoding a state in parts gives the same bytes as encoding it at once."""

from random import Random
from typing import Any

import msgspec
import pytest

from raftkit_core.state_machine.state_parts import PART_BYTES, PIECEWISE_ITEMS, encoded_parts

COUNT = PIECEWISE_ITEMS + 5
NAMES = [f"name{number}é" for number in range(COUNT)]
Random(1).shuffle(NAMES)


class Shop(msgspec.Struct, tag="shop", omit_defaults=True):
    stock: dict[str, int] = {}
    sold: list[str] = []
    title: str = ""
    places: dict[str, list[int]] = {}


class Frozen(msgspec.Struct, frozen=True, array_like=True):
    names: list[str]
    tags: set[str]

    def __post_init__(self) -> None:
        assert type(self.names) is list


STATES: dict[str, Any] = {
    "a number": 7,
    "a large dict": {name: name for name in NAMES},
    "a dict of 70,000": {str(number): number for number in range(70_000)},
    "a large list": list(NAMES),
    "a dict with large ones": {"b": dict.fromkeys(NAMES, b"x"), "a": NAMES, "c": 1, "again": NAMES},
    "a struct": Shop(dict.fromkeys(NAMES, 1), NAMES, "t", {name: [1] for name in NAMES}),
    "a frozen struct": Frozen(NAMES, {"x", "y"}),
    "a place's name as a value": {"a": NAMES, "b": b"part000000000000"},
    "large values": dict.fromkeys(NAMES, b"v" * 300),
}


@pytest.mark.parametrize("order", [None, "deterministic"])
@pytest.mark.parametrize("name", STATES)
def test_the_joined_parts_equal_the_whole_encoding(name: str, order: Any) -> None:
    state = STATES[name]
    whole = msgspec.msgpack.encode(state, order=order)
    parts = list(encoded_parts(state, order))
    assert b"".join(parts) == whole
    assert max(map(len, parts)) <= PART_BYTES
    assert msgspec.msgpack.encode(state, order=order) == whole, "the state is as it was"


def test_later_changes_do_not_affect_the_parts() -> None:
    state = {"values": dict.fromkeys(NAMES, 1), "lists": [[1]]}
    whole = msgspec.msgpack.encode(state)
    parts = encoded_parts(state)
    state["values"].clear()  # type: ignore[attr-defined]
    state["lists"][0].append(2)  # type: ignore[index]
    assert b"".join(parts) == whole


def test_non_string_keys_are_sorted_too() -> None:
    one, other = {5: {"b", "a"}, 30: 1}, {30: 1, 5: {"a", "b"}}
    assert b"".join(encoded_parts(one, "deterministic")) == b"".join(encoded_parts(other, "deterministic"))
    assert b"".join(encoded_parts(one, "deterministic")) != b"".join(encoded_parts({5: {"b"}, 30: 1}, "deterministic"))
