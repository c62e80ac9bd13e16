"""Random replicated classes whose records have defaults, unions and validators, and random edits of them.

A ``Design`` is plain data, so it can be edited. ``Release`` makes the classes of a design, as importing a module would.
"""

import copy
import dataclasses
import enum
from collections import deque
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from inspect import signature
from operator import or_
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import msgspec
import pydantic

from raftkit_core import Replicated, command, query

ON_EVERY_NODE = {"run_on": "all"} if "run_on" in signature(Replicated.__init_subclass__).parameters else {}
"""0.1.14 runs these programs too, and knows no other way."""

REQUIRED, RANDOM_ID = "required", "a random id"
FUTURE, PAST = datetime(2200, 1, 1, tzinfo=UTC), datetime(2000, 1, 1, tzinfo=UTC)


class Surroundings:
    """What validators can see. A later day makes all earlier days invalid, and the file of each day is deleted."""

    day = 0
    folder = None

    @classmethod
    def begin(cls, day):
        cls.file().unlink(missing_ok=True)
        cls.day = day
        cls.file().touch()

    @classmethod
    def file(cls):
        return cls.folder / f"day {cls.day}"


def not_past(day):
    if day < Surroundings.day:
        raise ValueError("the day has passed")
    return day


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


SCALARS = {
    "int": (int, [0, 1, -7, 2**40]),
    "str": (str, ["", "a", "ü"]),
    "float": (float, [0.5, 2.0]),
    "bytes": (bytes, [b"", b"\xff"]),
    "decimal": (Decimal, [Decimal("0.05"), Decimal("1.00")]),
    "colour": (Colour, list(Colour)),
    "path": (Path, [Path("a"), Path("/b")]),
    "set": (set[str], [set(), {"a", "b", "c"}]),
}
MODEL_SCALARS = {
    "id or text": (UUID | str, [UUID(int=1), str(UUID(int=1)), "a"]),
    "number": (float | int | Decimal, [1, 1.0, Decimal(1)]),
    "time or text": (str | datetime, [datetime(2030, 1, 1), "2030-01-01T00:00:00"]),
    "tuple or list": (tuple[int, ...] | list[int], [(1,), [1]]),
    "url": (pydantic.HttpUrl, [pydantic.HttpUrl("https://example.org/a")]),
    "member": (Literal[Colour.RED], [Colour.RED]),
    "future": (pydantic.FutureDatetime, [FUTURE]),
}
DATED = {"file": pydantic.FilePath, "day": Annotated[int, pydantic.AfterValidator(not_past)]}


@dataclasses.dataclass
class Type:
    """``kind`` is a key of the tables above, "literal", "list", "deque", "dict" or "records"."""

    kind: str
    item: Type | None = None
    members: list = dataclasses.field(default_factory=list)
    """The values of a literal, or the numbers of the records in a union."""
    is_optional: bool = False
    is_described: bool = False


@dataclasses.dataclass
class Field:
    type: Type
    default: Any = REQUIRED
    """A seed for the default's value, ``REQUIRED`` or ``RANDOM_ID``."""
    default_type: Type | None = None
    """The type from which the default is drawn, so that an edit of ``type`` does not change it."""
    validator: str = ""
    """"adds one" changes its own output. "large" refuses all but one of the integers that are drawn."""


@dataclasses.dataclass
class Record:
    name: str
    flavour: str
    fields: dict[str, Field]
    tag: str | None = None
    derives: bool = False
    """Whether its code sets the field ``twice`` from the field ``n``."""
    is_in_union: bool = False


@dataclasses.dataclass
class Design:
    records: list[Record]
    item: Type = None
    others: dict[str, Type] = dataclasses.field(default_factory=dict)
    """Further attributes, which no command uses."""


def random_type(random, design, depth, in_model):
    chance = random.random()
    if depth and chance < 0.25:
        made = Type(random.choice(("list", "deque", "dict")), random_type(random, design, depth - 1, False))
    elif depth and chance < 0.55:
        made = random_records(random, design, depth - 1, is_union=in_model and random.random() < 0.6)
    elif chance < 0.65:
        made = Type("literal", members=["x", "y"])
    else:
        made = Type(random.choice([*SCALARS, *([*MODEL_SCALARS, *DATED, *DATED] if in_model else ())]))
    made.is_optional = random.random() < 0.15
    return made


def random_records(random, design, depth, is_union):
    flavour = "model" if is_union else random.choice(("model", "model", "model", "dataclass", "dated"))
    fields = {"n": Field(Type("int"))}
    for name in "abc"[: 0 if flavour == "dated" else random.randrange(4)]:
        type_ = random_type(random, design, depth, flavour == "model")
        has_default = random.random() < 0.6 and not is_dated(design, type_)
        fields[name] = Field(type_, random.getrandbits(16) if has_default else REQUIRED, copy.deepcopy(type_))
    record = Record(f"R{len(design.records)}", flavour, fields, is_in_union=is_union)
    record.derives = flavour != "dated" and random.random() < 0.25
    fields["n"].validator = "adds one" if not record.derives and random.random() < 0.25 else ""
    members, has_tags = [], random.random() < 0.6
    for letter in "pq" if is_union else [""]:  # the members of a union look alike
        members.append(len(design.records))
        design.records.append(copy.deepcopy(record))
        design.records[-1].name += letter
        design.records[-1].tag = letter if is_union and has_tags else None
    return Type("records", members=members)


def is_dated(design, type_):
    """Whether a value may be valid only today, or is a record, whose class an edit may change."""
    return type_.kind in (*DATED, "records") or (type_.item is not None and is_dated(design, type_.item))


def random_design(random):
    design = Design([])
    design.item = random_records(random, design, random.randrange(3), is_union=random.random() < 0.4)
    if design.records[-1].flavour == "dataclass" and random.random() < 0.5:  # a model cannot hold a struct
        design.records[-1].flavour = "struct"
    return design


class Release:
    """The classes of a design. ``app`` is the replicated one; the functions of its commands also run on plain data."""

    def __init__(self, design):
        self.design = design
        self.classes = []
        for number, record in enumerate(design.records):
            self.classes.append(self._class_of(record))
            self.classes[-1].number = number
        item, release = self.annotation(design.item), self

        def put(self, key: int, value: item) -> item:
            self.items[key] = value
            return value

        def put_later(self, key: int, value: item) -> None:
            self.after(ms=1, key=key).put(key, value)

        def change(self, seed: int) -> None:
            release.change(self, Random(seed))

        def everything(self) -> tuple[dict[int, item], list[item]]:
            return self.items, self.history

        annotations = {"items": dict[int, item], "history": list[item]}
        annotations |= {name: dict[str, self.annotation(each)] for name, each in design.others.items()}
        members = {each.__name__: command(each) for each in (put, put_later, change)}
        self.app = type(
            "App",
            (Replicated,),
            {"__annotations__": annotations, **members, "everything": query(everything)},
            **ON_EVERY_NODE,
        )

    def annotation(self, type_):
        if type_.kind == "records":
            made = reduce(or_, [self.classes[each] for each in type_.members])
            if len(type_.members) > 1 and self.design.records[type_.members[0]].tag:
                made = Annotated[made, pydantic.Field(discriminator="kind")]
        elif type_.kind == "literal":
            made = Literal[tuple(type_.members)]
        elif type_.item is not None:
            item = self.annotation(type_.item)
            made = {"list": list[item], "deque": deque[item], "dict": dict[str, item]}[type_.kind]
        else:
            made = DATED.get(type_.kind) or (SCALARS | MODEL_SCALARS)[type_.kind][0]
        if type_.is_described:
            made = Annotated[made, msgspec.Meta(description="text")]
        return made | None if type_.is_optional else made

    def _class_of(self, record):
        defaults = {name: self._factory(each) for name, each in record.fields.items() if each.default != REQUIRED}
        annotations = {name: self.annotation(each.type) for name, each in record.fields.items()}
        if record.derives:
            annotations["twice"], defaults["twice"] = int, int
        validator = record.fields["n"].validator

        def check(n):
            if validator == "large" and n < 2**40:
                raise ValueError("too small")
            return n + (validator == "adds one")

        def derive(self):
            if record.derives:
                self.twice = 2 * self.n
            return self

        if record.flavour == "model":
            members = {name: pydantic.Field(default_factory=make) for name, make in defaults.items()}
            members |= {name: make() for name, make in defaults.items() if name in "ac"}
            if record.tag:
                annotations["kind"], members["kind"] = Literal[record.tag], record.tag
            if validator:
                members["check"] = pydantic.field_validator("n")(classmethod(lambda cls, n: check(n)))
            if record.derives:
                members["derive"] = pydantic.model_validator(mode="after")(derive)
            return type(record.name, (pydantic.BaseModel,), {"__annotations__": annotations, **members})

        def post_init(self):
            self.n = check(not_past(self.n) if record.flavour == "dated" else self.n)
            derive(self)

        module = msgspec if record.flavour == "struct" else dataclasses
        fields = [
            (name, each, module.field(**{"default_factory": defaults[name]} if name in defaults else {}))
            for name, each in annotations.items()
        ]
        has_code = validator or record.derives or record.flavour == "dated"
        make = msgspec.defstruct if record.flavour == "struct" else dataclasses.make_dataclass
        return make(record.name, fields, namespace={"__post_init__": post_init} if has_code else {}, kw_only=True)

    def _factory(self, field):
        if field.default == RANDOM_ID:
            return lambda: str(uuid4())
        value = self.value(Random(field.default), field.default_type)
        return lambda: copy.deepcopy(value)

    def default(self, field):
        return self._factory(field)()

    def value(self, random, type_):
        """Return a value that is valid today."""
        if type_.is_optional and random.random() < 0.3:
            return None
        if type_.kind == "records":
            number = random.choice(type_.members)
            record = self.design.records[number]
            given = [name for name, each in record.fields.items() if each.default == REQUIRED or random.random() < 0.4]
            return self.classes[number](**{name: self.field_value(random, record, name) for name in given})
        if type_.item is not None:
            items = [self.value(random, type_.item) for _ in range(random.randrange(3))]
            return {"list": items, "deque": deque(items), "dict": dict(zip("ba", items, strict=False))}[type_.kind]
        if type_.kind in DATED:
            return Surroundings.file() if type_.kind == "file" else Surroundings.day
        return copy.copy(random.choice(type_.members or (SCALARS | MODEL_SCALARS)[type_.kind][1]))

    def field_value(self, random, record, name):
        if record.fields[name].validator == "large":
            return 2**40
        if record.flavour == "dated" and name == "n":
            return Surroundings.day
        return self.value(random, record.fields[name].type)

    def change(self, state, random):
        """Change stored records, without making one whose validators look at the surroundings."""
        for _ in range(random.randrange(4)):
            if not state.items:
                break
            key = random.choice(list(state.items))
            match random.randrange(6):
                case 0:
                    state.history.append(state.items.pop(key))
                case 1:
                    state.items[random.randrange(4)] = state.items[key]
                case _:
                    self._change_in(state.history if random.random() < 0.3 else state.items[key], random)
        if random.random() < 0.2:
            raise LookupError("the command fails")

    def _change_in(self, value, random):
        records = [each for each in records_in(value) if self.design.records[each.number].flavour != "dated"]
        if not records or any(self._is_frozen(each) for each in records):
            return
        target = random.choice(records)
        record = self.design.records[target.number]
        name = random.choice([name for name, each in record.fields.items() if not is_dated(self.design, each.type)])
        # A command that is replayed sees a date that has passed.
        is_past = record.fields[name].type.kind == "future" and random.random() < 0.5
        setattr(target, name, PAST if is_past else self.field_value(random, record, name))

    def _is_frozen(self, value):
        """The ``__post_init__`` of a record that a command changes runs again, and must accept it."""
        record = self.design.records[value.number]
        return record.flavour != "model" and record.fields["n"].validator == "large" and value.n < 2**40


def fields_of(value):
    names = getattr(value, "__struct_fields__", None) or vars(value)
    return {name: getattr(value, name) for name in names}


def is_record(value):
    return hasattr(type(value), "number")


def records_in(value):
    if is_record(value):
        yield value
        value = dict(sorted(fields_of(value).items()))
    if isinstance(value, dict | list | deque | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from records_in(each)


def shown(value):
    """Return a comparable form with all types, the order of dicts, and the fields that are set."""
    if is_record(value):
        fields = sorted((name, shown(each)) for name, each in fields_of(value).items())
        return type(value).__name__, fields, sorted(getattr(value, "model_fields_set", ()))
    if isinstance(value, dict):
        return [(key, shown(each)) for key, each in value.items()]
    if isinstance(value, list | tuple | deque):
        return type(value).__name__, list(map(shown, value))
    return ("set", sorted(value)) if isinstance(value, set) else repr(value)


def is_same(value, default):
    """Whether nothing is lost if ``value`` is dropped. As for a default of 0 in a float, 1 and 1.0 are the same."""
    return shown(value) == shown(default) or ({type(value), type(default)} == {int, float} and value == default)


def carried(value, release):
    """Return a deep copy of ``value`` in the classes of ``release``, without running their code. A new field gets its
    default, and is not set."""
    if isinstance(value, dict):
        return {key: carried(each, release) for key, each in value.items()}
    if isinstance(value, list | tuple | deque):
        return type(value)(carried(each, release) for each in value)
    if not is_record(value):
        return copy.copy(value)
    kind, record, old = release.classes[value.number], release.design.records[value.number], fields_of(value)
    fields = {name: carried(old[name], release) for name in (*record.fields, "twice", "kind") if name in old}
    fields |= {name: release.default(each) for name, each in record.fields.items() if name not in old}
    if record.flavour == "model":
        return kind.model_construct(value.model_fields_set & fields.keys(), **fields)
    made = kind(**fields | {"n": 2**40})
    for name, each in fields.items():
        setattr(made, name, each)
    return made


def edit(random, design, before, stored):
    """Edit ``design``, a copy of that of the release ``before``. Return whether the ``stored`` values contradict it."""
    number = random.randrange(len(design.records))
    record = design.records[number]
    instances = [each for each in records_in(stored) if each.number == number]
    name = random.choice(list(record.fields))
    field, values = record.fields[name], [getattr(each, name) for each in instances]
    match random.randrange(12):
        case 0 | 1 if field.default != REQUIRED:
            field.default += 1
        case 2:
            type_ = random_type(random, design, 0, False)
            record.fields["new"] = Field(type_, random.getrandbits(16), type_)
        case 3 if name != "n":
            del record.fields[name]
            return any(field.default == REQUIRED or not is_same(each, before.default(field)) for each in values)
        case 4 if name != "n":
            field.type.is_optional = True
        case 5 if field.type.kind == "literal":
            field.type.members.append("z")
        case 6 if field.type.kind == "literal" and field.default == REQUIRED:
            field.type.members.remove("y")
            return "y" in values
        case 7 if not record.is_in_union or record.tag:
            record.name += "Renamed"
        case 8 if record.flavour != "dated" and not record.derives:
            record.fields["n"].validator = random.choice(("large", "adds one"))
        case 9:
            record.fields[random.choice(("id", "needed"))] = added = Field(Type("str"))
            added.default = RANDOM_ID if "id" in record.fields else REQUIRED
            return bool(instances)
        case 10:
            record.fields = dict(reversed(record.fields.items()))
            field.type.is_described = True
        case _:
            design.others["more"] = design.item
    return False
