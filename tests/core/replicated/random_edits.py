"""Releases of a class that stores one kind of record, and random edits of them."""

import dataclasses
import enum
import types
from collections import deque, namedtuple
from decimal import Decimal
from functools import cached_property, partial
from typing import Literal, NotRequired, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic

from raftkit_core import Replicated, command, query

Colour = enum.Enum("Colour", {"RED": "red", "BLUE": "blue"})
MoreColours = enum.Enum("Colour", {"RED": "red", "BLUE": "blue", "GREY": "grey"})
VALUES = {
    int: [0, 7],
    int | None: [None, 7],
    float: [0.5, 7.0],
    str: ["red", "text"],
    str | None: [None, "red"],
    Literal["red", "blue"]: ["red", "blue"],
    Literal["red", "blue", "grey"]: ["red", "grey"],
    Colour: list(Colour),
    MoreColours: list(MoreColours),
    Decimal: [Decimal("1.25"), Decimal("2.75")],
    UUID: [UUID(int=1), UUID(int=2)],
    tuple[int, ...]: [(), (1, 2)],
    tuple[str, ...]: [(), ("a",)],
}
WIDER = {int: int | None, str: str | None, Colour: MoreColours, Literal["red", "blue"]: Literal["red", "blue", "grey"]}
REQUIRED = ...


def _class(name, fields, bases=(), members=(), **options):
    body = {key: default for key, (_, default) in fields.items() if default is not REQUIRED} | dict(members)
    body |= {"__annotations__": {key: kind for key, (kind, _) in fields.items()}, "__module__": __name__}
    return types.new_class(name, bases, options, lambda namespace: namespace.update(body))


def _named_tuple(name, fields):
    made = namedtuple(name, fields, defaults=[default for _, default in fields.values() if default is not REQUIRED])
    made.__annotations__ = {key: kind for key, (kind, _) in fields.items()}
    return made


def _typed_dict(name, fields):
    return TypedDict(name, {key: t if default is REQUIRED else NotRequired[t] for key, (t, default) in fields.items()})


KINDS = {
    "dataclass": lambda *args: dataclasses.dataclass(_class(*args)),
    "dataclass with code": lambda *args: dataclasses.dataclass(
        _class(*args, members={"__post_init__": lambda self: None}), frozen=True
    ),
    "attrs": lambda *args: attrs.define(_class(*args)),
    "struct": partial(_class, bases=(msgspec.Struct,)),
    "short struct": partial(_class, bases=(msgspec.Struct,), omit_defaults=True),
    "array struct": partial(_class, bases=(msgspec.Struct,), array_like=True),
    "named tuple": _named_tuple,
    "typed dict": _typed_dict,
    "model": partial(_class, bases=(pydantic.BaseModel,)),
    "frozen model": partial(_class, bases=(pydantic.BaseModel,), frozen=True),
}
HOLDERS = ("list", "deque", "dict", "model")


@dataclasses.dataclass(frozen=True)
class Release:
    kind: str
    holder: str
    fields: dict
    """The type and the default of each field."""
    name: str = "Row"
    attributes: dict = dataclasses.field(default_factory=dict)
    """The same for the attributes besides ``rows``, which no command changes."""

    @property
    def defaults(self):
        found = {name: default for name, (_, default) in self.fields.items() if default is not REQUIRED}
        return {} if self.kind == "typed dict" else found

    @cached_property
    def app(self):
        holder, fields, attributes = self.holder, self.fields, self.attributes
        row = KINDS[self.kind](self.name, fields)
        box = (
            KINDS["model"]("Box", {"row": (row, REQUIRED)}, arbitrary_types_allowed=True) if holder == "model" else row
        )

        def add(self, choices: dict[str, int]) -> None:
            made = row(**{name: VALUES[fields[name][0]][at] for name, at in choices.items()})
            if holder == "dict":
                self.rows[len(self.rows)] = made
            else:
                self.rows.append(made if box is row else box(row=made))

        def read(self) -> tuple[list, dict]:
            rows = self.rows.values() if holder == "dict" else [getattr(each, "row", each) for each in self.rows]
            found = [each if type(each) is dict else {name: getattr(each, name) for name in fields} for each in rows]
            assert all(type(value) in classes_of(fields[name]) for each in found for name, value in each.items()), found
            return found, {name: getattr(self, name) for name in attributes}

        rows = {"list": list[row], "dict": dict[int, row]}.get(holder, deque[box])
        methods = {"add": command(add), "read": query(read)}
        return _class("App", {"rows": (rows, REQUIRED), **attributes}, (Replicated,), methods, run_on="leader")


def classes_of(field):
    return {type(each) for each in (*VALUES[field[0]], field[1])}


def random_field(random, is_required=False):
    kind = random.choice(list(VALUES))
    return kind, REQUIRED if is_required else random.choice(VALUES[kind])


def edited(release, random):
    """Return the next release. There are few names, so that a removed or abandoned one soon comes back."""
    fields, attributes, others = dict(release.fields), dict(release.attributes), {}
    old, new = random.choice(list(fields)), next((name for name in "abcde" if name not in fields), "e")
    kind, default = fields[old]
    match random.randrange(13):
        case 0 | 1 | 2:
            fields[new] = random_field(random, random.random() < 0.15)
        case 3:
            fields[old] = random_field(random, default is REQUIRED)
        case 4 if kind in WIDER:
            fields[old] = WIDER[kind], MoreColours(default.value) if type(default) is Colour else default
        case 5:
            fields[old] = kind, random.choice([*VALUES[kind], REQUIRED])
        case 6 if len(fields) > 1:
            fields.popitem()
        case 7:
            others["name"] = "Line" if release.name == "Row" else "Row"
        case 8 if release.kind != "typed dict":
            others["kind"] = random.choice([each for each in KINDS if each != "typed dict"])
        case 9:
            attributes["limit"] = int, random.randrange(3)
        case 10:
            if attributes.pop("tags", None) is None:
                attributes["tags"] = list[int], [random.randrange(3)]
        case 11 if "model" not in release.kind and new not in fields:
            fields[new] = str, None
        case 12 if release.holder in ("list", "deque"):
            others["holder"] = "list" if release.holder == "deque" else "deque"
        case _:
            return edited(release, random)
    fields = dict(sorted(fields.items(), key=lambda item: item[1][1] is not REQUIRED))
    return dataclasses.replace(release, fields=fields, attributes=attributes, **others)
