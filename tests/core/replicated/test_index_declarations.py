"""The import refuses a wrong index, with the remedy, and accepts the lambdas that people write."""

import re
import time
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pytest

from raftkit_core import Part, Replicated, command, index
from raftkit_core.errors import ConfigError
from raftkit_core.replicated.indexing.formulas import FUNCTIONS, MEMBERS, instructions_of
from raftkit_core.testing import rehearse

LIMIT = 3
OPEN = ("new", "held")
WEIGHTS = {"new": 1}
STARTED = datetime.now(UTC)
threshold = 3


class Role(Enum):
    GUEST = "guest"
    HOST = "host"


class Extra(TypedDict):
    colour: str


@dataclass
class Line:
    price: int
    note: Any = None

    @property
    def tax(self):
        return self.price // 5


@dataclass
class Order:
    email: Annotated[str, msgspec.Meta(max_length=50)] = "Ann@x.org"
    status: Literal["new", "paid"] = "new"
    role: Role = Role.HOST
    made: datetime = datetime(2026, 5, 4, tzinfo=UTC)
    due: date | None = None
    tags: list[str] = field(default_factory=lambda: ["b", "a"])
    lines: list[Line] = field(default_factory=lambda: [Line(2), Line(5)])
    main: Line | None = field(default_factory=lambda: Line(7))
    extra: Extra = field(default_factory=lambda: {"colour": "red"})
    sizes: dict[str, int] = field(default_factory=dict)
    counts: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))

    @property
    def price(self):
        return 1

    def lower(self):
        return 1


def helper(order):
    return order.email


def declare(*lambdas, table=dict[int, Order], **options):
    class Shop(Replicated, run_on="leader"):
        orders: table = field(default_factory=dict)
        tried = index(orders, *lambdas, **options)

        @command
        def count(self) -> int:
            self.orders[1] = Order()
            return len(self.tried.of(lambdas[0](Order())))

    return Shop


def closing_over(value):
    return lambda o: (o.email, value)


EVERY_NAME = [
    lambda o: (
        abs(-LIMIT),
        all(o.tags),
        any(o.tags),
        bool(o.due),
        float(len(o.tags)),
        int("7"),
        isinstance(o.due, date),
    ),
    lambda o: (max(o.tags), min(o.tags), round(Decimal("2.55"), 1), sorted(o.tags)[0], sum(o.sizes.values())),
    lambda o: (str(o.made), str(o.role), str(o.made - o.made), tuple(o.tags), date(2030, 1, 1), datetime(2030, 1, 1)),
    lambda o: (
        o.email.casefold().lower().upper().strip().lstrip().rstrip(),
        o.email.split("@")[0],
        o.email.rsplit()[0],
    ),
    lambda o: (o.email.partition("@"), o.email.rpartition("@"), o.email.startswith("A"), o.email.endswith(("a", "g"))),
    lambda o: (o.email.removeprefix("A").removesuffix("g").replace("x", "y"), ",".join(o.tags), o.email[1:-1]),
    lambda o: (o.extra.get("colour"), tuple(o.extra.keys()), tuple(o.extra.items()), o.role.name, o.role.value),
    lambda o: (o.made.date(), o.made.year, o.made.month, o.made.day, o.made.hour, o.made.minute, o.made.weekday()),
    lambda o: (timedelta(hours=LIMIT).days, timedelta(1).total_seconds(), 7 // 2 % 3**2, ~LIMIT & 6 | 1 << 2),
    lambda o: (f"{o.made:%Y-%m}", f"{o.made.date():%G-W%V}", f"{o.made:%z %Z}", f"{o.made!r}", f"{o.email!a:>20}"),
    lambda o: (f"{Decimal(1234):,.2f}", f"{LIMIT:n}", f"{o.role}", "%s/%03d" % (o.email, LIMIT)),  # noqa: UP031
    lambda o: tuple(f"{o.made:%d}{tag}" for tag in o.tags if tag not in {"b"} and not o.due),
    lambda o: (len({tag for tag in o.tags}), {tag: len(tag) for tag in o.tags}["a"], 0 < len(o.tags) <= LIMIT),  # noqa: C416
]


def test_those_lambdas_use_all_that_the_reference_allows():
    names = {each.argval for by in EVERY_NAME for each in instructions_of(by.__code__) if isinstance(each.argval, str)}
    assert names >= {*(each.__name__ for each in FUNCTIONS), *MEMBERS}


@pytest.mark.slow
@pytest.mark.parametrize(
    "by",
    [
        *EVERY_NAME,
        lambda o: (o.email.lower().partition("@")[2], o.status.upper(), o.made.date().year),
        lambda o: (o.status in OPEN, len(o.tags) > LIMIT, o.role is Role.HOST, o.role.name, Role.GUEST.value),
        lambda o: sum(line.price for line in o.lines),
        lambda o: max([o.price for o in o.lines]),
        lambda o: max(o.lines, key=lambda o: o.price).price,
        lambda o: tuple([(tag.lower(), o.email) for tag in sorted(o.tags)]),
        lambda o: (o.main and o.main.price, o.due.year if o.due else None, isinstance(o.main, Line)),
        lambda o: (o.extra["colour"], o.extra.get("colour"), o.sizes.get("x", 0), o.tags[0], f"{o.email}!"),
        lambda o: (datetime(2030, 1, 1, tzinfo=UTC) - o.made + timedelta(days=1), Decimal("0.5")),
        closing_over(7),
    ],
)
@pytest.mark.thorough(keep_one_in=3)
def test_a_formula_is_accepted_and_finds_its_record(by):
    assert rehearse(declare(by)).count().result() == 1


@pytest.mark.parametrize(
    ("by", "message", "hint"),
    [
        (lambda o: len(o.tags) > threshold, "the global variable threshold", "name it THRESHOLD"),
        (lambda o: WEIGHTS[o.status], "WEIGHTS, which is not a constant", "keep it in a field"),
        (lambda o: o.made < STARTED, "STARTED, a date", "range()"),
        (lambda o: LATER, "LATER, which is not defined", "above the class"),  # noqa: F821
        (lambda o: helper(o), "helper, which is not a constant", "keep it in a field"),
        (lambda o: time.time(), "time, which is not a constant", "keep it in a field"),
        (lambda o: sum(hash(tag) for tag in o.tags), "hash, which is not a constant", "keep it in a field"),
        (closing_over([]), "value, which is not a constant", "keep it in a field"),
        (lambda o: o.made < datetime.now(), ".now", "keep it in a field"),
        (lambda o: o.made.strftime("%Y"), ".strftime", "f-string"),
        (lambda o: o.tags.pop(), ".pop", "keep it in a field"),
        (lambda o: o.email.year, ".year", "keep it in a field"),
        (lambda o: o.price, ".price, which is a property or method of Order", "write its expression"),
        (lambda o: o.lower(), ".lower, which is a property or method of Order", "write its expression"),
        (lambda o: max([(tag, o.price) for tag in o.tags]), "property or method of Order", "write its expression"),
        (lambda o: max([o.price for _ in o.tags]), "property or method of Order", "write its expression"),
        (lambda o: sum(each.tax for each in o.lines), "property or method of Line", "write its expression"),
        (lambda o: o.emial, ".emial, which is not a field of Order", "its fields are email, status"),
        (lambda o: o.name, ".name, which is not a field of Order", "its fields are email, status"),
        (lambda o: o.main.email, ".email, which is not a field of Line", "its fields are price, note"),
        (lambda o: o.lines[0].prize, ".prize", "keep it in a field"),
        (lambda o: o.extra["color"], "['color'], which is not a field", "the fields are colour"),
        (lambda o: o.counts["x"], ".counts, whose type has defaultdict", "exact type"),
        (lambda o: o.main.note, ".note, whose type has Any", "exact type"),
        (lambda o: o.tags, "has no order", "each="),
        (lambda o: [(tag, o.made) for tag in o.tags], "has no order", "each="),
        (lambda o: (o.email, -o.made), "negates", "descending"),
        (lambda o: (o.email, o.main), "has no order", "a tuple of fields"),
        (lambda o: [o.email, o.made], "has no order", "a tuple of fields"),
        (lambda key, o: key, "a lambda with one parameter", "lambda user"),
        (helper, "a lambda with one parameter", "lambda user"),
        ("", "a lambda with one parameter", "lambda user"),
    ],
)
def test_a_wrong_lambda_is_refused_with_the_remedy(by, message, hint):
    with pytest.raises(ConfigError, match=rf"^the index Shop\.tried .*{re.escape(message)}") as refused:
        declare(by)
    assert hint in refused.value.hint


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"where": lambda o: o.price}, "property"),
        ({"each": lambda o: o.tgas}, "not a field"),
        ({"each": lambda o: o.email}, "each= on a single value"),
        ({"each": lambda o: o.lines}, "no order"),
        ({"each": lambda o: o.tags, "by": lambda o: o.email}, "not both"),
        ({"table": dict[int, Order] | None}, "not on a dict"),
        ({"table": dict[int, set[int]]}, "values may be dicts, sets"),
        ({"table": dict[float, Order]}, "keys it cannot sort"),
        ({"table": dict[Path, Order]}, "keys it cannot sort"),
    ],
)
def test_other_wrong_arguments_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        declare(**options)


@pytest.mark.parametrize("base", [Replicated, Part])
def test_the_class_must_run_on_the_leader(base):
    with pytest.raises(ConfigError, match=r"Everywhere\.by_id") as refused:

        class Everywhere(base, run_on="all"):
            rows: dict[int, int] = field(default_factory=dict)
            by_id = index(rows)

    assert 'run_on="leader"' in refused.value.hint


def test_an_index_is_on_an_attribute_and_is_none_itself():
    with pytest.raises(ConfigError, match="not on an attribute"):

        class Named(Replicated, run_on="leader"):
            rows: dict[int, int]
            by_id = index("rows")

    with pytest.raises(ConfigError, match="also declared as an attribute"):

        class Annotating(Replicated, run_on="leader"):
            rows: dict[int, int] = field(default_factory=dict)
            by_id: Any = index(rows)


def test_the_reference_lists_what_a_lambda_may_use():
    rows = re.findall(r"- (?:Functions|Members of [\w ]+): [^.]*", index.__doc__)
    assert re.findall(r"`(\w+)`", "".join(rows)) == [*(each.__name__ for each in FUNCTIONS), *MEMBERS]


@dataclass
class Book:
    tags: set[str]


def test_an_index_must_not_depend_on_the_order_of_a_set():
    def library(formula):
        class Library(Replicated):
            books: dict[int, Book] = {}  # noqa: RUF012
            by_tags = index(books, formula)

    with pytest.raises(ConfigError, match="order of a set"):
        library(lambda book: ",".join(book.tags))
    library(lambda book: ",".join(sorted(book.tags)))
