"""A class with attributes of many types, and a reader of rows that follows the table in docs/guides/data.md."""

import copy
import json
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import pydantic

from raftkit_core import Replicated, command, query


class Booking(pydantic.BaseModel):
    guest: str
    price: Decimal = pydantic.Field(Decimal("2.50"), ge=0)
    at: datetime = datetime(2030, 1, 2, tzinfo=UTC)
    code: bytes = b"\xff"


@dataclass(frozen=True)
class Seat:
    row: int
    day: date = date(2030, 1, 2)


@dataclass
class Note:
    text: str = ""
    extra: Any = b"no text"


class OnEveryNode(Replicated, name="office/1", run_on="all"):
    bookings: dict[int, Booking]
    stock: Counter[str]
    seats: dict[Seat, UUID]
    pairs: dict[tuple[int, str], float]
    by_guest: defaultdict[str, set[int]]
    nested: defaultdict[date, dict[int, list[int]]]
    line: deque[int]
    lines: defaultdict[str, deque[Seat]]
    latest: deque[int] = deque(maxlen=3)  # noqa: RUF012
    note: Note = Note()
    total: int = 0

    @command
    def book(self, guest: str, count: int = 1) -> None:
        for _ in range(count):
            self.total += 1
            self.bookings[self.total] = Booking(guest=guest)

    @command
    def add(self, item: str, later: bool = False) -> None:
        if later:
            self.after(seconds=1).add(item)
        else:
            self.stock[item] += 1

    @command
    def queue(self, method: str, arguments: list[Any]) -> None:
        getattr(self.line, method)(*arguments)

    @command
    def scramble(self, seed: int) -> None:
        dice = Random(seed)
        for _ in range(dice.randint(1, 6)):
            n, word = dice.randrange(5), dice.choice("ab")
            many = range(n, n + dice.choice([1, 1, 2, 5, 5, 300]))
            day = date(2030, 1, 1 + n % 2)
            held, key, value = dice.choice(
                [
                    (self.bookings, n, Booking(guest=word)),
                    (self.seats, Seat(n), UUID(int=seed)),
                    (self.pairs, (n, word), n / 2 or float("inf")),
                    (self.by_guest, word, set(many)),
                    (self.nested, day, {each: [seed] for each in many}),
                    (self.nested[day], n, [seed]),
                ]
            )
            line, items = dice.choice([(self.line, many), (self.latest, many), (self.lines[word], [*map(Seat, many)])])
            function, *arguments = dice.choice(
                [
                    *[(held.__setitem__, key, value)] * 4,
                    (held.pop, key, None),
                    (held.clear,),
                    (self.by_guest[word].symmetric_difference_update, many),
                    (setattr, self, "note", Note(word)),
                    (setattr, self, "stock", Counter(map(str, many))),
                    *[(line.extend, items), (line.extendleft, items), (line.rotate, n - 2), (line.clear,)],
                    *[(line.pop,), (line.popleft,), (line.__setitem__, len(line) // 2, items[0])] * bool(line),
                ]
            )
            function(*arguments)

    @query
    def revenue(self) -> Decimal:
        return sum(each.price for each in self.bookings.values())


class Office(OnEveryNode, name="office/1", run_on="leader"):
    pass


def json_key(key):
    return key if type(key) is str else json.dumps(key, separators=(",", ":"))


def apply(data, change_sets, key_of=json_key):
    """Apply rows to ``data``. For typed rows, ``key_of`` returns its argument."""
    for row in (row for each in change_sets for row in each.changes):
        has_key = row.op in ("set", "delete", "add")
        held, key, value = data, row.path[-1], copy.deepcopy(row.value)
        for step in row.path[: -1 if has_key else None]:
            held = held[key_of(step)]
        if isinstance(held, dict) and "maxlen" in held:
            held = held["items"]
        match row.op:
            case "set":
                held[key_of(key) if isinstance(held, dict) else key] = value
            case "delete":
                held.pop(key_of(key)) if isinstance(held, dict) else held.remove(key)
            case "add":
                held.add(key) if isinstance(held, set) else held.append(key)
            case "clear":
                held.clear()
            case "append" | "appendleft":
                held.insert(len(held) if row.op == "append" else 0, value)
            case "pop" | "popleft":
                for _ in range(value):
                    del held[-1 if row.op == "pop" else 0]
            case _:
                assert row.op == "keep"
                held[:] = held[slice(*value)]
    return data


async def listed(iterator):
    return [each async for each in iterator]
