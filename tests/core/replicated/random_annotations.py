"""Generates the source of a module with a random annotation, a value of it, and a replicated class that stores it."""

import sys
from random import Random

HEADER = """
import collections, collections.abc, dataclasses, datetime, enum, pathlib, typing, uuid
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, ReadOnly, TypedDict, TypeVar

import attrs, msgspec, pydantic
from raftkit_core import Part, Replicated, command, query

class Colour(enum.Enum):
    RED = "red"
"""
LEAVES = [
    ("int", "7"),
    ("str", "'15'"),
    ("float", "1.5"),
    ("bytes", "b'x'"),
    ("Decimal", "Decimal('15')"),
    ("Decimal", "Decimal('2.50')"),
    ("uuid.UUID", "uuid.UUID(int=5)"),
    ("datetime.date", "datetime.date(2020, 2, 29)"),
    ("datetime.timedelta", "datetime.timedelta(seconds=90)"),
    ("pathlib.PurePosixPath", "pathlib.PurePosixPath('a/b')"),
    ("Colour", "Colour.RED"),
    ("Literal['a', 'b']", "'a'"),
]
COLLECTIONS = [
    ("list[{t}]", "[{v}]"),
    ("tuple[{t}, ...]", "({v},)"),
    ("tuple[int, {t}]", "(1, {v})"),
    ("tuple[int, *tuple[{t}, ...]]", "(1, {v}, {v})"),
    ("dict[str, {t}]", "{{'k': {v}}}"),
    ("dict[Decimal, {t}]", "{{Decimal(1): {v}}}"),
    ("collections.deque[{t}]", "collections.deque([{v}])"),
    ("collections.OrderedDict[str, {t}]", "collections.OrderedDict(k={v})"),
    ("collections.abc.Sequence[{t}]", "[{v}]"),
    ("collections.abc.Mapping[str, {t}]", "{{'k': {v}}}"),
    ("typing.Optional[{t}]", "{v}"),
    ("Annotated[{t}, 'a note']", "{v}"),
    *[("frozendict[str, {t}]", "frozendict(k={v})")] * 3 * (sys.version_info >= (3, 15)),
]
RECORDS = [
    "@dataclasses.dataclass\nclass {n}{p}:",
    "@attrs.define\nclass {n}{p}:",
    "class {n}{p}(msgspec.Struct):",
    "class {n}{p}(NamedTuple):",
    "class {n}{p}(TypedDict):",
    "class {n}{p}(pydantic.BaseModel):",
]
PARAMETERS = [
    ("[T]", "[{t}]"),
    ("[T = {t}]", ""),
    ("[T = int]", "[{t}]"),
    ("[T: {t}]", ""),
    ("[S, T = {t}]", "[int]"),
    ("[S, T = S]", "[{t}]"),
    ("[T, S]", "[{t}, str]"),
    ("[S, T]", "[str, {t}]"),
]
"""Each gives the parameter ``T`` the type ``t``."""
HOLDER = """
    @command
    def put(self, value: {t}) -> None:
        self.held["a"] = value

    @query
    def get(self) -> {t}:
        return self.held["a"]

    @query
    def seen(self) -> str:
        return shown(self.held["a"])
"""


class Program:
    """``source`` defines ``VALUE``, the class ``App``, and ``holder``, which finds the methods in an ``App``."""

    def __init__(self, seed):
        self._random = Random(seed)
        self._lines = [HEADER]
        annotation, value = self._annotation(self._random.randint(0, 3))
        self._lines.append(f"VALUE = {value}")
        self._application(annotation)
        self.source = "\n".join(self._lines)

    def _annotation(self, depth):
        if not depth:
            return self._random.choice(LEAVES)
        form = self._random.choice([self._collection, self._collection, self._record, self._generic, self._alias])
        return form(f"Type{depth}", *self._annotation(depth - 1))

    def _collection(self, name, t, v):
        return tuple(each.format(t=t, v=v) for each in self._random.choice(COLLECTIONS))

    def _record(self, name, t, v):
        head = self._random.choice(RECORDS).format(n=name, p="")
        qualifiers = ["{}", "NotRequired[{}]", "ReadOnly[{}]"] if "TypedDict" in head else ["{}"]
        self._lines.append(f"{head}\n    field: {self._random.choice(qualifiers).format(t)}")
        return name, f"{name}(field={v})"

    def _generic(self, name, t, v):
        declared, given = (each.format(t=t) for each in self._random.choice(PARAMETERS))
        head = self._random.choice(RECORDS).format(n=name, p=declared)
        self._lines.append(f"{head}\n    field: T")
        if "NamedTuple" not in head and self._random.random() < 0.3:
            decorator = head.partition("class " + name)[0]
            self._lines.append(f"{decorator}class Derived{name}({name}{given}):\n    pass")
            return f"Derived{name}", f"Derived{name}(field={v})"
        return name + given, f"{name}{given * ('pydantic' in head)}(field={v})"

    def _alias(self, name, t, v):
        if (chance := self._random.random()) < 0.3:
            self._lines.append(f"type {name} = {t}" if chance < 0.15 else f"{name} = NewType('{name}', {t})")
            return name, v
        declared, given = (each.format(t=t) for each in self._random.choice(PARAMETERS))
        forms = [("list[T]", f"[{v}]"), ("T | None", v), ("T", v)]
        if "str" in given.replace(t, ""):
            forms = [("dict[S, T]", f"{{'k': {v}}}"), ("tuple[T, S]", f"({v}, 'k')")]
        value, made = self._random.choice(forms)
        self._lines.append(f"type {name}{declared} = {value}")
        return name + given, made

    def _application(self, t):
        options = f"name='app/1', run_on={self._random.choice(['leader', 'leader', 'all'])!r}"
        declared, given = (each.format(t=t) for each in self._random.choice(PARAMETERS))
        generic = "\n    held: dict[str, T]" + HOLDER.format(t="T")
        self._lines += self._random.choice(
            [
                [f"class App(Replicated, {options}):\n    held: dict[str, {t}]" + HOLDER.format(t=t)],
                [f"class App(Replicated, {options}):\n    held: dict[str, {t}]" + HOLDER.format(t=t)],
                [f"class Base{declared}(Replicated):{generic}", f"class App(Base{given}, {options}): pass"],
                [f"class Base{declared}:{generic}", f"class App(Base{given}, Replicated, {options}): pass"],
                [f"class Base{declared}(Part):{generic}", f"class App(Base{given}, {options}): pass"],
                [f"class Base{declared}(Part):{generic}", f"class App(Replicated, {options}):\n    part: Base{given}"],
            ]
        )
        self._lines.append("holder = lambda app: getattr(app, 'part', app)")
