"""The values that programs really pass in place of a plain one, because a library or an enum has made them."""

from contextlib import suppress
from enum import Enum, IntEnum, StrEnum
from functools import cache
from pathlib import Path
from types import MappingProxyType

import msgspec
import numpy
import tomlkit

from raftkit_core.errors import RaftError


class Text(str):
    """As the text of markupsafe, ruamel.yaml and Django."""


class Whole(int): ...


class Data(bytes): ...


@cache
def _member(value, *bases):
    return bases[-1]("Choice", {"ONE": value}, type=bases[0] if bases[1:] else None).ONE


TEXTS = {
    "Text": Text,
    "StrEnum": lambda text: _member(text, StrEnum),
    "str+Enum": lambda text: _member(text, str, Enum),  # it is formatted as its name
    "numpy.str_": numpy.str_,
    "tomlkit.String": tomlkit.string,
}
"""The subclasses of ``str``."""
_FORMS = {
    str: TEXTS | {"Enum": lambda text: _member(text, Enum)},
    bytes: {"Data": Data, "bytearray": bytearray, "memoryview": memoryview, "numpy.bytes_": numpy.bytes_},
    bool: {"int": int, "numpy.bool": numpy.bool},
    int: {
        "Whole": Whole,
        "IntEnum": lambda number: _member(number, IntEnum),
        "float": float,
        "numpy.int64": numpy.int64,
        "tomlkit.Integer": tomlkit.integer,
    },
    float: {"int": int, "numpy.float64": numpy.float64, "numpy.int64": numpy.int64, "tomlkit.Float": tomlkit.float_},
    list: {"tuple": tuple, "generator": lambda items: (each for each in items), "tomlkit.Array": tomlkit.item},
    dict: {"mappingproxy": MappingProxyType, "tomlkit.Table": tomlkit.item},
    type(Path()): {"str": str, "Text": Text, "tomlkit.String": lambda path: tomlkit.string(str(path))},
}


def lookalikes(right):
    """Yield a label and a function that makes the value. A record, list or dict also gets one lookalike as a part, and
    the label then ends with that of the part."""
    yield "None", lambda: None
    for label, make in _FORMS.get(type(right), {}).items():
        with suppress(tomlkit.exceptions.ConvertError):
            make(right)
            yield label, lambda make=make: make(right)
    match right:
        case [*others, last]:
            yield from _as_part("[-1]", last, lambda each: type(right)([*others, each]))
        case dict() if right:
            *others, (key, value) = right.items()
            yield from _as_part("key", key, lambda each: dict([*others, (each, value)]))
            yield from _as_part("value", value, lambda each: dict([*others, (key, each)]))
        case msgspec.Struct():
            fields = msgspec.structs.asdict(right)
            for name, value in fields.items():
                yield from _as_part(name, value, lambda each, name=name: type(right)(**fields | {name: each}))


def _as_part(place, part, whole):
    for label, make in lookalikes(part):
        with suppress(RaftError, TypeError, ValueError):  # a record that refuses the part is no argument
            whole(make())
            yield f"{place}:{label}", lambda make=make: whole(make())
