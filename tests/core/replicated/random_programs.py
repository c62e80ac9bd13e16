"""Random replicated classes, and random programs that work on any of them.

A program is defined by its seed. It chooses each step at random from the operations that the declared types and the
current state allow, so the same function runs on a replicated object and on a plain one.
"""

import copy
import dataclasses
import enum
import heapq
from collections import Counter, OrderedDict, abc, defaultdict, deque
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from inspect import signature
from pathlib import Path, PurePath
from random import Random
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    Optional,
    TypedDict,
    TypeVar,
    get_args,
    get_origin,
)
from uuid import UUID

import attrs
import msgspec
import pydantic

import raftkit_core
from raftkit_core import Replicated, command, query
from raftkit_core.errors import ConfigError

T = TypeVar("T")
ON_EVERY_NODE = {"run_on": "all"} if "run_on" in signature(Replicated.__init_subclass__).parameters else {}
"""Releases up to 0.1.14 run these programs too, and know no other way."""


class Colour(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


class Rank(enum.Enum):
    LOW = 1
    HIGH = 2


@dataclasses.dataclass
class Box(Generic[T]):
    a: T


class Tree(msgspec.Struct):
    a: list[Tree] = []


class Cat(msgspec.Struct, tag=True):
    a: int


class Dog(msgspec.Struct, tag=True):
    a: int


@dataclasses.dataclass
class Doubled:
    a: int
    twice: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.twice = 2 * self.a


class Line(pydantic.BaseModel):
    a: int = 0
    b: bytes = pydantic.Field(alias="B")


class Order(pydantic.BaseModel):
    a: list[Line] = []
    b: deque[str]
    c: Path | None = None


@dataclasses.dataclass(eq=False)
class Type:
    """A randomly generated type. ``parts`` has its nested types, under ``key``, ``item`` or a field name."""

    annotation: Any
    make: abc.Callable[[Random], Any]
    kind: str = "scalar"
    parts: dict = dataclasses.field(default_factory=dict)
    is_union: bool = False


def one_of(annotation, *values, is_union=False):
    return Type(annotation, lambda random: copy.deepcopy(random.choice(values)), is_union=is_union)


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
INT = one_of(int, 0, 1, 2, 3, -7, 2**40)
TEXT = one_of(str, "a", "b", "c", "ü", "")
KEYS = [
    *(INT, TEXT) * 3,
    one_of(bool, True, False),
    one_of(float, 0.5, 1, 1.0, 2, float("inf")),
    one_of(bytes, b"", b"\xff"),
    one_of(datetime, NOON, NOON.astimezone(timezone(timedelta(hours=2))), datetime(2030, 1, 2)),
    one_of(date, date(2030, 1, 1), date(1999, 12, 31)),
    one_of(time, time(1, 2), time(3, 4, 5, 6)),
    one_of(timedelta, timedelta(1), timedelta(seconds=-0.5)),
    one_of(UUID, UUID(int=1), UUID(int=2)),
    one_of(Decimal, Decimal("1.0"), Decimal("1.00"), Decimal(3)),
    one_of(Colour, *Colour, "red"),
    one_of(Rank, *Rank),
    one_of(Literal["x", "y"], "x", "y"),
    one_of(Annotated[int, msgspec.Meta(ge=0)], *range(9), -1),
    one_of(int | str | None, 1, "a", None, is_union=True),
]
ANY = one_of(Any, 1, "a", None, [1, [2]], (3,), {"a": {"b": [1]}}, {1: 2.5}, {}, is_union=True)
ANY.kind, ANY.parts = "dict", {"key": TEXT, "item": ANY}
TREE = Type(Tree, lambda random: Tree([Tree() for _ in range(random.randrange(2))]), "record")
TREE.parts = {"a": Type(list[Tree], lambda random: [], "list", {"item": TREE})}
LEAVES = [
    *(ANY, TREE),
    Type(bytearray, lambda random: bytearray(random.randrange(3)), "bytearray"),
    one_of(msgspec.Raw, msgspec.Raw(b"\x01"), msgspec.Raw(b"\x91\x02"), is_union=True),
    one_of(msgspec.msgpack.Ext, msgspec.msgpack.Ext(1, b"a"), msgspec.msgpack.Ext(2, b"")),
    Type(Cat | Dog, lambda random: random.choice((Cat, Dog))(1), "record", {"a": INT}, is_union=True),
    Type(Doubled, lambda random: Doubled(random.randrange(3)), "record", {"a": INT}),
]
PATH = one_of(Path, Path("a"), Path("/b/c"), Path())
LINE = Type(Line, lambda random: Line(B=b"\xff"), "record", {"a": INT, "b": one_of(bytes, b"", b"\xfe")})
ORDER = Type(Order, lambda random: Order(b=deque(maxlen=random.choice((None, 2)))), "record")
ORDER.parts = {
    "a": Type(list[Line], lambda random: some(random, LINE), "list", {"item": LINE}),
    "b": Type(deque[str], lambda random: deque(some(random, TEXT)), "deque", {"item": TEXT}),
    "c": PATH,
}
EMPTY = {"list": list, "set": set, "deque": deque, "counter": Counter, "ordered": OrderedDict, "bytearray": bytearray}
DEFAULT_FACTORIES = {}
"""The factory of each ``defaultdict`` annotation."""


class Known(list):
    """The types of one class so far. With ``has_added``, they include the types that msgspec does not know."""

    def __init__(self, has_added):
        self.has_added = has_added


def some(random, type_):
    return [type_.make(random) for _ in range(random.randrange(3))]


def record_of(random, fields, frozen):
    pairs = [(name, each.annotation) for name, each in fields.items()]
    flag = random.random() < 0.5
    makers = [
        lambda: msgspec.defstruct("R", pairs, frozen=frozen, array_like=flag, rename="upper"),
        lambda: dataclasses.make_dataclass("R", pairs, frozen=frozen, slots=flag),
        lambda: attrs.define(type("R", (), {"__annotations__": dict(pairs)}), frozen=frozen, slots=flag),
        lambda: NamedTuple("R", pairs) if frozen else TypedDict("R", dict(pairs)),
    ]
    cls = random.choice(makers)()
    kind = "frozen" if frozen else "record"
    return Type(cls, lambda random: cls(**{name: each.make(random) for name, each in fields.items()}), kind, fields)


def key_type(random):
    first, second = random.choice(KEYS), random.choice(KEYS)
    match random.randrange(12):
        case 0:
            return Type(tuple[first.annotation, second.annotation], lambda r: (first.make(r), second.make(r)))
        case 1:
            return Type(frozenset[first.annotation], lambda r: frozenset(some(r, first)))
        case 2:
            return record_of(random, {"a": first, "b": second}, frozen=True)
    return first


def any_type(random, known, depth):
    """Return a random type. It is often taken from ``known``, so that one value fits several places in the state."""
    if known and random.random() < 0.3:
        return random.choice(known)
    made = new_type(random, known, depth)
    annotation, make = made.annotation, made.make
    match random.randrange(12):
        case 0:
            made = dataclasses.replace(made, annotation=Annotated[annotation, msgspec.Meta(description="text")])
        case 1 if not made.is_union:
            optional = Optional[annotation]  # noqa: UP045 - it works with every annotation
            made = Type(optional, lambda r: make(r) if r.random() < 0.8 else None, made.kind, made.parts, True)
        case 2 if made.kind in ("dict", "list", "set") and not made.is_union:
            made = dataclasses.replace(made, annotation=Annotated[annotation, msgspec.Meta(max_length=2)])
        case 3 if not made.is_union:
            made = dataclasses.replace(made, annotation=NewType("New", annotation))
    known.append(made)
    return made


def added_type(random, known, depth):
    if depth == 0:
        return random.choice((PATH, LINE, ORDER))
    key = PATH if random.random() < 0.1 else random.choice(KEYS)
    item = any_type(random, known, random.randrange(depth))

    def mapping(kind, annotation, item, make):
        parts = {"key": key, "item": item}
        return Type(annotation, lambda r: make({each: item.make(r) for each in some(r, key)}), kind, parts)

    match random.randrange(6):
        case 0:
            return mapping("counter", Counter[key.annotation], INT, Counter)
        case 1:
            return mapping("ordered", OrderedDict[key.annotation, item.annotation], item, OrderedDict)
        case 2:
            item, factory = (item, EMPTY[item.kind]) if item.kind in EMPTY and not item.is_union else (INT, int)
            DEFAULT_FACTORIES[annotation := defaultdict[key.annotation, item.annotation]] = factory
            return mapping("default", annotation, item, lambda content: defaultdict(factory, content))

    def make(random):
        return deque(some(random, item) + some(random, item), random.choice((None, None, None, 0, 1, 4)))

    return Type(deque[item.annotation], make, "deque", {"item": item})


def new_type(random, known, depth):
    if known.has_added and random.random() < (0.5 if depth else 0.25):
        return added_type(random, known, depth)
    if depth == 0:
        return random.choice(LEAVES) if random.random() < 0.3 else key_type(random)
    key, item = key_type(random), any_type(random, known, random.randrange(depth))
    match random.randrange(11):
        case 0 | 1:
            return Type(set[key.annotation], lambda r: set(some(r, key)), "set", {"key": key})
        case 2 | 3:
            generic = random.choice((list, list, abc.Sequence))
            return Type(generic[item.annotation], lambda r: some(r, item), "list", {"item": item})
        case 4:
            return record_of(random, {"a": item, "b": key}, frozen=random.random() < 0.4)
        case 5 if random.random() < 0.5:
            return Type(Box[item.annotation], lambda r: Box(item.make(r)), "record", {"a": item})
        case 5:
            return Type(tuple[item.annotation, ...], lambda r: tuple(some(r, item)), "tuple", {"item": item})
    annotation = random.choice((dict, dict, abc.MutableMapping))[key.annotation, item.annotation]
    return Type(annotation, lambda r: {each: item.make(r) for each in some(r, key)}, "dict", {"key": key, "item": item})


def shown(value):
    """Return a comparable form of ``value`` that includes its types and the order of its dicts, but not the order of
    its sets."""
    if isinstance(value, dict):
        marks = [name for name in ("most_common", "move_to_end", "default_factory") if hasattr(value, name)]
        return f"{marks}{{" + ", ".join(f"{shown(key)}: {shown(each)}" for key, each in value.items()) + "}"
    if isinstance(value, set | frozenset):
        return f"{'set' if isinstance(value, set) else 'frozenset'}({', '.join(sorted(map(shown, value)))})"
    if isinstance(value, deque):
        return f"deque({', '.join(map(shown, value))}; {value.maxlen})"
    if isinstance(value, list | tuple):
        return f"{type(value).__name__}({', '.join(map(shown, value))})"
    if isinstance(value, msgspec.Raw | msgspec.msgpack.Ext):
        return f"{type(value).__name__}({msgspec.msgpack.encode(value)})"
    if isinstance(value, pydantic.BaseModel):
        return f"{type(value).__name__}{shown(dict(value))} with {sorted(value.model_fields_set)}"
    if hasattr(value, "a"):
        return type(value).__name__ + shown([getattr(value, name, None) for name in ("a", "b", "c", "d", "twice")])
    return repr(value)


class Failed(Exception):
    pass


class Program:
    """A random sequence of operations on a state. ``inner(state, seed, held)`` runs a nested command. ``held`` lists
    references into the state, each with its type."""

    def __init__(self, state, root, seed, inner, held=(), is_query=False):
        self.is_query = is_query
        self.state, self.root, self.inner = state, root, inner
        self.random = Random(seed)
        self.held = list(held)
        self.seen = []

    def run(self):
        random = self.random
        for _ in range(random.randrange(7)):
            if random.random() < 0.12:
                try:
                    self.seen += self.inner(self.state, random.getrandbits(32), self.held[-1:])
                except Failed:
                    self.seen.append("caught")
            elif self.held and random.random() < 0.3:
                self.step(*random.choice(self.held))
            else:
                self.step(self.state, self.root)
        if random.random() < 0.25:
            raise Failed
        return self.seen

    def value(self, type_):
        """Return a value of ``type_``: a new value, a value that is already in the state, or rarely one that cannot be
        stored."""
        same = [value for value, each in self.held if each is type_ and each not in (ANY, TREE, TREE.parts["a"])]
        if same and self.random.random() < 0.6:
            return self.random.choice(same)
        if type_ is INT and self.random.random() < 0.03:
            return self.random.choice((2**70, "text", 0.5))
        return self.hold(type_.make(self.random), type_)

    def hold(self, value, type_):
        if type_.kind != "scalar":
            self.held.append((value, type_))
        return value

    def enter(self, value, type_):
        self.step(self.hold(value, type_), type_)

    def step(self, value, type_):
        is_leaf = type_.kind == "scalar" or value is None or (type_.kind == "dict" and not isinstance(value, dict))
        if is_leaf or (value is not self.state and self.random.random() < 0.05):
            self.seen.append(shown(value))
        else:
            getattr(self, f"in_{type_.kind}")(value, **type_.parts)

    def in_frozen(self, value, **fields):
        name = self.random.choice(list(fields))
        self.enter(value[name] if isinstance(value, dict) else getattr(value, name), fields[name])

    def in_record(self, value, **fields):
        name = self.random.choice(list(fields))
        if self.random.random() < 0.8 and fields[name].kind != "scalar":
            self.in_frozen(value, **fields)
        elif isinstance(value, dict):
            value[name] = self.value(fields[name])
        else:
            setattr(value, name, self.value(fields[name]))

    def in_tuple(self, value, item):
        if value:
            self.enter(self.random.choice(value), item)

    def in_bytearray(self, value):
        value.append(self.random.randrange(256))

    def in_list(self, value, item):
        steps = [
            lambda: value.append(self.value(item)),
            lambda: value.insert(0, self.value(item)),
            lambda: value and self.enter(value.pop(), item),
            lambda: value.sort(key=shown),
            lambda: value.reverse(),
            lambda: item is TEXT and heapq.heappush(value, self.value(item)),
            lambda: self.in_tuple([] + value, item),  # noqa: RUF005 - it bypasses a subclass
            lambda: self.in_tuple(value, item),
        ]
        self.random.choice(steps)()

    def in_deque(self, value, item):
        random, has_room = self.random, len(value) != value.maxlen
        at = random.randrange(-len(value), len(value)) if value else 0
        copies = (deque, copy.copy, copy.deepcopy, lambda x: x.copy(), lambda x: x + x, lambda x: deque() + x)
        steps = [
            *[lambda: value.append(self.value(item)), lambda: value.appendleft(self.value(item))] * 2,
            *[lambda: value and self.enter(value[at], item)] * 3,
            *[lambda: value and self.enter(value.popleft(), item)] * 2,
            lambda: value and self.enter(value.pop(), item),
            lambda: value and value.__setitem__(at, self.value(item)),
            lambda: value and value.__delitem__(at),
            lambda: value and value.remove(value[at]),
            lambda: has_room and value.insert(random.randint(-6, 6), self.value(item)),
            lambda: value.extend([self.value(item), self.value(item)]),
            lambda: value.extendleft(value if len(value) < 4 else [self.value(item)]),
            lambda: value.__iadd__([self.value(item)]),
            lambda: len(value) < 4 and value.__imul__(random.randint(-1, 2)),
            lambda: value.rotate(random.randint(-6, 6)),
            lambda: value.reverse(),
            lambda: random.random() < 0.3 and value.clear(),
            lambda: self.in_tuple(list(reversed(value)), item),
            lambda: self.in_tuple(random.choice((*copies, lambda x: 2 * x))(value), item),
            lambda: self.seen.append(shown(random.choice(copies)(value))),
        ]
        random.choice(steps)()

    def in_counter(self, value, key, item):
        one, others = key.make(self.random), Counter(some(self.random, key))
        if not all(type(each) is int for each in value.values()):
            return
        steps = [
            lambda: value.__setitem__(one, value[one] + 1),
            lambda: value.__delitem__(one),
            lambda: self.random.choice((value.update, value.subtract))(self.random.choice((others, [one, one]))),
            lambda: self.random.choice((value.__iadd__, value.__isub__, value.__ior__, value.__iand__))(others),
            lambda: self.seen.append(shown([value.most_common(2), value.total(), value[one], value == others])),
            lambda: self.seen.append(shown([value + others, others - value, -value, value.copy(), copy.copy(value)])),
            lambda: value and self.seen.append(shown(value.popitem())),
            lambda: value.setdefault(one, self.value(item)),
        ]
        self.random.choice(steps)()

    def in_ordered(self, value, key, item):
        some_key = self.random.choice(list(value)) if value else None
        steps = [
            *[lambda: self.in_dict(value, key, item)] * 4,
            *[lambda: value and value.move_to_end(some_key, last=self.random.random() < 0.7)] * 2,
            lambda: value and self.enter(value.popitem(last=False)[1], item),
            lambda: self.seen.append(shown([value == OrderedDict(reversed(value.items())), value | {}, value.copy()])),
        ]
        self.random.choice(steps)()

    def in_default(self, value, key, item):
        one = key.make(self.random)
        if self.random.random() < 0.5 or (self.is_query and one not in value):  # a query inserts no default
            self.in_dict(value, key, item)
        else:
            self.enter(self.random.choice((value, value, value.copy()))[one], item)

    def in_set(self, value, key):
        one, others = key.make(self.random), set(some(self.random, key))
        # Python does not define which of two equal items an intersection keeps.
        kept = {each for each in value if each in others}
        steps = [
            *[lambda: value.add(one)] * 3,
            lambda: value.discard(one),
            lambda: one in value and value.remove(one),
            lambda: len(value) == 1 and self.seen.append(shown(value.pop())),
            lambda: value.clear(),
            lambda: value.update(others, [one]),
            lambda: value.difference_update(others),
            lambda: value.intersection_update(kept),
            lambda: value.symmetric_difference_update(others),
            lambda: value.__ior__(others),
            lambda: value.__isub__(others),
            lambda: value.__iand__(kept),
            lambda: value.__ixor__(others),
            lambda: self.random.choice((copy.copy, copy.deepcopy, set.copy, type(value)))(value).add(one),
        ]
        self.random.choice(steps)()

    def in_dict(self, value, key, item):
        one = key.make(self.random)
        copies = (dict, copy.copy, copy.deepcopy, lambda x: x.copy(), lambda x: {**x}, lambda x: x | {}, {}.__or__)
        steps = [
            *[lambda: value.__setitem__(one, self.value(item))] * 2,
            *[lambda: self.enter(value.setdefault(one, self.value(item)), item)] * 5,
            lambda: self.enter(value.get(one), item) if one in value else None,
            lambda: one in value and value.__delitem__(one),
            lambda: value and value.__delitem__(next(iter(value))),
            lambda: one in value and self.enter(value.pop(one), item),
            lambda: value.__setitem__(one, value.pop(one, self.value(item))),
            lambda: value and self.enter(value.popitem()[1], item),
            lambda: self.random.random() < 0.3 and value.clear(),
            lambda: value.update([(one, self.value(item))]),
            lambda: value.__ior__({one: self.value(item)}),
            lambda: self.in_tuple(list(value.values()), item),
            lambda: self.in_tuple([each for _, each in reversed(value.items())], item),
            lambda: self.in_tuple(list(self.random.choice(copies)(value).values()), item),
        ]
        self.random.choice(steps)()


def round_trip(value, annotation):
    """Encode and decode ``value`` without raftkit. msgspec sees the order of an ``OrderedDict`` only in a copy."""
    return _decoded(msgspec.msgpack.encode(copy.deepcopy(value), enc_hook=_as_data), annotation)


def _as_data(value):
    if isinstance(value, deque):
        return value.maxlen, list(value)
    if isinstance(value, pydantic.BaseModel):
        data = {name: each for name, each in value if name in value.model_fields_set or each}
        unset = list(data.keys() - value.model_fields_set)  # a default that has been changed in place
        return data | {"unset": unset} if unset else data
    return str(PurePath(value))


def _decoded(encoded, annotation):
    return msgspec.msgpack.decode(encoded, type=annotation, dec_hook=_from_data)


def _from_data(annotation, data):
    kind, arguments, encoded = get_origin(annotation), get_args(annotation), msgspec.msgpack.encode(data)
    if kind is deque:
        maxlen, items = _decoded(encoded, tuple[int | None, list[arguments]])
        return deque(items, maxlen)
    if kind is not None:
        content = _decoded(encoded, dict[(*arguments, int)[:2]])
        return defaultdict(DEFAULT_FACTORIES[annotation], content) if kind is defaultdict else kind(content)
    if annotation is Path:
        return Path(data)
    if annotation is Order:
        data["b"] = deque(data["b"][1], data["b"][0])
    unset = data.pop("unset", ())
    model = annotation.model_validate(data, by_name=True)
    model.model_fields_set.difference_update(unset)
    return model


def first_value(random, type_):
    """Raises: msgspec.ValidationError if no value fits the type."""
    for _ in range(1000):
        value = type_.make(random)
        with suppress(msgspec.ValidationError):
            round_trip(value, type_.annotation)
            return value
    return round_trip(value, type_.annotation)


def random_class(random, has_added=False):
    """Return a replicated class that runs programs, the type of its state, and the initial values of its attributes.

    With ``has_added``, the class also has deques, pydantic models and so on, and half of such classes keep their state
    in a part, ``inner``.
    """
    known = Known(has_added)
    root = Type(None, None, "record", {name: any_type(random, known, random.randint(1, 3)) for name in "abcd"})
    try:
        firsts = {name: first_value(random, each) for name, each in root.parts.items()}
    except msgspec.DecodeError:  # Raw in a TypedDict, or a record as a key in a deque: no such class is accepted
        return random_class(random, has_added)

    def inner(self, seed, held):
        return self.run(seed, held).result()

    @command
    def run(self, seed: int, held: Any) -> list[str]:
        return Program(self, root, seed, inner, held).run()

    @query
    def look(self, seed: int) -> list[str]:
        return Program(self, root, seed, lambda *_: [], is_query=True).run()

    annotations = {name: each.annotation for name, each in root.parts.items()}
    members = {"__annotations__": annotations, **copy.deepcopy(firsts), "run": run, "look": look}
    try:
        if has_added and random.random() < 0.5:  # 0.1.13 also imports this module, and has no Part
            members = {"__annotations__": {"inner": type("Inner", (raftkit_core.Part,), members)}}
        return type("App", (Replicated,), members, **ON_EVERY_NODE), root, firsts
    except ConfigError as error:
        if "has records as keys" not in error.message:
            raise
        return random_class(random, has_added)
