"""A replicated class with every supported type, and calls that make every form of effect. The golden files and
the stores of 0.1.15 and later hold its data: nothing here may change.

Sets with several items hold only numbers, whose order is the same in every process.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, auto
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
from msgspec import Meta
from pydantic import AwareDatetime, BaseModel, ConfigDict, Field, HttpUrl, JsonValue, PrivateAttr, RootModel

from raftkit_core import Part, Replicated, command, query
from raftkit_core.recipes import ExpiringDict, WorkQueue

T = TypeVar("T")
Name = NewType("Name", str)
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
ID = UUID(int=7)
HOUR = 3600


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Size(IntEnum):
    SMALL = auto()
    LARGE = auto()


class Right(Flag):
    READ = auto()
    WRITE = auto()


class Point(NamedTuple):
    x: int
    y: int = 0


class Options(TypedDict):
    name: str
    depth: NotRequired[int]


@dataclass
class Scalars:
    nothing: None
    flag: bool
    number: int
    ratio: float
    text: Name
    data: bytes
    buffer: bytearray
    price: Decimal
    id: UUID
    moment: datetime
    day: date
    hour: time
    span: timedelta
    colour: Colour
    size: Size
    rights: Right
    mode: Literal["on", "off"]
    path: Path
    anything: Any
    either: int | str | None


@dataclass
class Defaults:
    ratio: float = 0
    text: str = "ü"
    colour: Colour = Colour.RED
    price: Decimal = Decimal("0.50")
    span: timedelta = timedelta(seconds=90)
    point: Point = Point(1, 2)  # noqa: RUF009
    primes: frozenset[int] = frozenset({2, 3})
    notes: list[str] = field(default_factory=list)
    id: UUID = field(default_factory=uuid4)
    other_id: UUID = field(default_factory=partial(uuid4))


class Limited(msgspec.Struct, rename="camel", omit_defaults=True):
    even_count: Annotated[int, Meta(ge=0, le=100, multiple_of=2)] = 0
    share: Annotated[float, Meta(gt=0, lt=1)] = 0.5
    code: Annotated[str, Meta(min_length=1, max_length=8, pattern="^[a-z]+$")] = "a"
    moment: Annotated[datetime, Meta(tz=True)] | None = None
    described: Annotated[int, Meta(description="a number")] = 0


class Circle(msgspec.Struct, tag="circle", tag_field="shape"):
    radius: int


class Square(msgspec.Struct, tag="square", tag_field="shape"):
    side: int


class Pair(msgspec.Struct, Generic[T], frozen=True, array_like=True):
    left: T
    right: T | None = None


@attrs.define
class Crate:
    weight: int
    labels: list[str] = attrs.Factory(list)


@attrs.frozen
class Seal:
    number: int


@dataclass(frozen=True, slots=True)
class Stamp:
    cents: int
    double: int = 0

    def __post_init__(self):
        object.__setattr__(self, "double", 2 * self.cents)


@dataclass
class Tree:
    value: int
    children: "list[Tree]"


class Credit(BaseModel):
    cents: int


class Debit(BaseModel, frozen=True):
    cents: float = 0.0


class Tags(RootModel[list[str]]):
    pass


class Bundle(BaseModel):
    """The mark of a model counts the classes in its fields."""

    pair: tuple[int, str] = (1, "a")
    numbers: set[int]
    frozen: frozenset[int]
    line: deque[Stamp]
    lists: defaultdict[str, list[Credit]]
    counts: Counter[str]
    ordered: OrderedDict[str, Point]


class Account(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)

    owner: str = Field(alias="ownerName", min_length=1)
    last: Credit | Debit | None = None
    first: Debit = Debit(cents=1.5)
    reference: UUID | str = ID
    colour: Literal[Colour.RED] = Colour.RED
    site: HttpUrl | None = None
    address: IPv4Address | None = None
    opened: AwareDatetime | None = None
    details: JsonValue = None
    tags: Tags | None = None
    bundle: Bundle | None = None
    _visits: int = PrivateAttr(0)


@dataclass
class Records:
    scalars: Scalars
    defaults: list[Defaults]
    limited: Limited
    shapes: tuple[Circle | Square, ...]
    sealed: tuple[Crate, Seal, Stamp]
    options: Options
    tree: Tree
    recent: deque[Pair[int]]


class Tally(Part):
    count: int = 0

    @command
    def add(self, amount: int) -> None:
        self.count += amount
        self.after(seconds=HOUR, key="again").add(1)


class Refused(Exception):
    def __init__(self, price):
        super().__init__("too dear")
        self.price, self.attempts = price, 2


class OnEveryNode(Replicated, name="every-type/1", run_on="all"):
    count: int = 0
    untouched: int = 5
    colour: Colour = Colour.RED
    limited: Limited
    options: Options = {"name": "first"}  # noqa: RUF012
    words: list[str] = ["first"]  # noqa: RUF012
    plain: dict[str, int] = {"z": 1, "a": 2}  # noqa: RUF012
    large: dict[int, None]
    numbers: set[int] = {1, 2}  # noqa: RUF012
    points: set[Point]
    recent: deque[int] = deque(maxlen=3)  # noqa: RUF012
    stamps: deque[Stamp]
    nested: dict[Point, dict[str, set[int]]]
    by_user: defaultdict[str, set[PurePosixPath]]
    counts: Counter[str]
    ordered: OrderedDict[str, int]
    crates: OrderedDict[Pair[int], Crate]
    visited: OrderedDict[Point, int]
    records: dict[str, Records]
    accounts: dict[UUID, Account]
    payment: Credit | Debit | None = None
    tally: Tally
    jobs: WorkQueue[Credit]
    cache: ExpiringDict[str, Seal]

    @command
    def assign(self, key: str, value: int = 1) -> int:
        self.plain[key] = value
        return value

    @command
    def store(self, records: Records) -> Records:
        self.records["all"] = records
        return records

    @command
    def open(self, id: UUID, account: Account) -> Account:
        self.accounts[id] = account
        return account

    @command
    def pay(self, payment: Credit | Debit) -> None:
        self.payment = self.accounts[ID].last = payment

    @command
    def fill(self) -> set[int]:
        self.count += 1
        self.numbers |= {3, 4}
        self.points |= {Point(1), Point(2, 3)}
        self.recent.extend([1, 2, 3])
        self.stamps.extend([Stamp(1), Stamp(2)])
        self.nested[Point(1)] = {"a": {1}, "b": {2}}
        self.by_user["ann"].add(PurePosixPath("a/b.txt"))
        self.counts.update("abca")
        self.ordered.update(a=1, b=2, c=3)
        self.crates.update({Pair(number): Crate(number) for number in range(3)})
        self.visited.update({Point(1): 1, Point(2): 2})
        return self.numbers

    @command
    def change(self) -> None:
        self.colour, self.limited.even_count, self.options["depth"] = Colour.BLUE, 2, 1
        self.words.append("second")
        self.numbers.remove(3)
        self.points.remove(Point(1))
        self.recent.append(4)
        self.stamps.appendleft(Stamp(3))
        self.nested[Point(1)]["a"].add(5)
        self.ordered["c"] += 1
        self.ordered.move_to_end("a")
        self.crates[Pair(2)].labels.append("fragile")
        self.crates.move_to_end(Pair(0))
        self.visited.move_to_end(Point(1))
        del self.ordered["b"], self.crates[Pair(1)]

    @command
    def clear(self) -> None:
        for each in (self.counts, self.numbers, self.stamps, self.nested[Point(1)], self.large):
            each.clear()

    @command
    def grow(self, size: int) -> None:
        self.large.update(dict.fromkeys(range(size)))

    @command
    def refuse(self) -> None:
        self.count += 1
        raise Refused(Decimal("1.50"))

    @command
    def schedule(self) -> int:
        self.after(seconds=HOUR).pay(Credit(cents=9))
        self.after(seconds=2 * HOUR, key=Point(1)).assign("cancelled")
        self.after(seconds=24 * HOUR, key="tomorrow").open(ID, Account(owner="tomorrow"))
        return self.new_id()

    @command
    def repeat(self) -> None:
        self.every(seconds=HOUR, key="hourly").assign("hourly", value=2)

    @command
    def cancel(self) -> bool:
        return self.cancel_timer(Point(1))

    @query
    def everything(self) -> dict[str, str]:
        parts = {"tally": self.tally.count, "jobs": self.jobs.counts().result(), "cache": self.cache.items().result()}
        values = {name: getattr(self, name) for name in OnEveryNode.__annotations__} | parts
        values["timers"] = [self.timer_due_ms(key) for key in ("tomorrow", "hourly", Point(1))]
        return {name: shown(value) for name, value in values.items()}


class OnLeader(OnEveryNode, name="every-type/1", run_on="leader"):
    pass


def shown(value):
    """Like ``repr``, but the same in every Python, and with the fields of a model that are set."""
    if isinstance(value, BaseModel):
        return f"{type(value).__name__}({shown(dict(value))}, set={sorted(value.model_fields_set)})"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {shown(each)}" for key, each in value.items()) + "}"
    if isinstance(value, deque):
        return f"{list(value)} of at most {value.maxlen}"
    return repr(sorted(value) if isinstance(value, set) else value)


def records():
    scalars = Scalars(
        *(None, True, -(2**63), 0.1, Name("ü"), b"\x00\xff", bytearray(b"b"), Decimal("1.10"), ID),
        *(NOON, NOON.date(), NOON.time(), timedelta(days=1, microseconds=1)),
        *(Colour.BLUE, Size.LARGE, Right.READ | Right.WRITE, "off", Path("a/b"), {"z": [1], "a": None}, "7"),
    )
    changed = Defaults(1.5, "", Colour.BLUE, Decimal(1), timedelta(0), Point(3), frozenset({8, 1}), ["a"], ID, ID)
    return Records(
        scalars=scalars,
        defaults=[Defaults(id=ID, other_id=ID), changed],
        limited=Limited(even_count=4, moment=NOON),
        shapes=(Circle(1), Square(2)),
        sealed=(Crate(1), Seal(2), Stamp(3)),
        options={"name": "a"},
        tree=Tree(1, [Tree(2, [])]),
        recent=deque([Pair(1, 2)], maxlen=2),
    )


def account():
    bundle = Bundle(
        numbers={8, 1},
        frozen={2},
        line=deque([Stamp(1), Stamp(2)]),
        lists={"a": [Credit(cents=1)]},
        counts=Counter("aab"),
        ordered=OrderedDict(z=Point(1), a=Point(2)),
    )
    return Account(
        owner="ann",
        site="https://example.org/a",
        address="192.0.2.1",
        opened=NOON,
        details={"a": [1, None]},
        tags=Tags(["new"]),
        bundle=bundle,
        undeclared=[1, "x"],
    )


CALLS = {
    "assign a new key": lambda app: app.assign("new"),
    "assign an old key": lambda app: app.assign("z", 3),
    "store records": lambda app: app.store(records()),
    "store a model": lambda app: app.open(ID, account()),
    "store a model with defaults": lambda app: app.open(UUID(int=8), Account(owner="bob")),
    "store a member of a union": lambda app: app.pay(Debit(cents=2.0)),
    "fill": lambda app: app.fill(),
    "change": lambda app: app.change(),
    "grow": lambda app: app.grow(300),
    "clear": lambda app: app.clear(),
    "fill again": lambda app: app.fill(),
    "refuse": lambda app: app.refuse(),
    "schedule": lambda app: app.schedule(),
    "repeat": lambda app: app.repeat(),
    "cancel": lambda app: app.cancel(),
    "change nothing": lambda app: app.cancel(),
    "call a part": lambda app: app.tally.add(2),
    "put a job": lambda app: app.jobs.put(Credit(cents=1)),
    "put a delayed job": lambda app: app.jobs.put(Credit(cents=2), delay=HOUR),
    "take a job": lambda app: app.jobs.try_take(visibility_timeout=HOUR),
    "set an expiring key": lambda app: app.cache.set("key", Seal(1), ttl=HOUR),
}
