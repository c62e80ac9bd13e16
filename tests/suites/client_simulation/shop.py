"""The releases of a class whose commands run on the leader."""

import random
import time
import uuid
from collections import Counter
from dataclasses import astuple, make_dataclass
from enum import Enum
from functools import cache
from typing import NamedTuple

import pydantic

from raftkit_core import command, query
from raftkit_core.replicated.machine import machine_maker
from suites.client_simulation.machines import Label, Workshop

MONEY = 9000
UNIT = 1
NEWEST_BODY = 3
LEADER = {"run_on": "leader"}
MODES = {"everywhere": {}, "leader": LEADER, "switched": LEADER | {"since": 2, "new_in": {2: []}}}


class Release(NamedTuple):
    mode: str
    types: int = 0
    """1 adds a field and an attribute, 2 an enum member, and each further one another attribute."""
    body: int = 0
    """0 is deterministic. 2 adds a parameter and a field of the result, and 3 a command for its timers."""

    def __call__(self):
        return machine_maker(shop_of(self))()


class Seen(NamedTuple):
    """An order as clients see it."""

    position: int
    entry: str
    code: str
    previous: str
    unit: int
    rest: str


def _check_future(expires):
    if expires < time.time():
        raise ValueError("it has expired")
    return expires


class Voucher(pydantic.BaseModel):
    expires: float
    _check = pydantic.field_validator("expires")(_check_future)


Coupon = make_dataclass(
    "Coupon", [("expires", float)], namespace={"__post_init__": lambda self: _check_future(self.expires)}
)


@cache
def shop_of(release):
    mode, types, body = release
    kinds = Enum("Kind", {name: name for name in ["plain", "gift", "rush"][: 2 + (types >= 2)]})
    fields = [("entry", str), ("code", str), ("previous", str), ("unit", int), ("kind", kinds), ("placed", float)]
    order_type = make_dataclass("Order", fields + [("note", str, "")] * (types >= 1))
    receipt_type = make_dataclass("Receipt", [("position", int), ("code", str)] + [("amount", int, 0)] * (body >= 2))

    def place(self, entry, padding):
        """Each order names the one before, and moves money, at once or by a timer."""
        dice = random if body else random.Random(entry)
        code = uuid.uuid4().hex if body else f"code of {entry}"
        position, amount = len(self.orders), dice.randint(1, 10 * 3**body)
        previous = self.orders[next(reversed(self.orders))].code if position else ""
        now = time.time() + body if body else self.time_ms / 1000
        order = order_type(entry, code, previous, self.prices["unit"], dice.choice(list(kinds)), now)
        self.orders[position], self.padding = order, bytes(padding)
        self.entries[entry] = self.entries.get(entry, 0) + 1
        self.accounts[dice.randrange(3)] -= amount
        if dice.random() < 0.3:
            self.held[position] = amount
            later = self.after(ms=dice.randint(1, 5000))
            (later.release if body >= 3 else later.settle)(position)
        else:
            self.accounts[dice.randrange(3)] += amount
        if types:
            order.note = f"by release {body}"
            getattr(self, f"added{dice.randint(1, types)}").add(position)
        if body:
            self.coupons[position % 5], self.vouchers[position % 5] = Coupon(now), Voucher(expires=now)
        if dice.random() < 0.05:
            raise ValueError("sold out")
        if body:
            vars(self)["_raftkit"].machine.note_run(code, previous)
        return receipt_type(position, code, *[amount] * (body >= 2))

    class Shop(Workshop, name="workshop/1", **MODES[mode]):
        orders: dict[int, order_type]
        prices: dict[str, int] = {"unit": UNIT}  # noqa: RUF012
        accounts: dict[int, int] = {0: MONEY, 1: 0, 2: 0}  # noqa: RUF012
        held: dict[int, int]
        settled: Counter[int]
        coupons: dict[int, Coupon]
        vouchers: dict[int, Voucher]
        padding: bytes = b""
        if types >= 1:
            added1: set[int]
        if types >= 2:
            added2: set[int]
        if types >= 3:
            added3: set[int]

        @command
        def place_with_label(self, entry: str, label: Label, padding: int = 0) -> receipt_type:
            """Apart from ``place``, because a call with a record among its parameters is sent in another form."""
            return place(self, entry, padding)

        if body < 2:

            @command
            def place(self, entry: str, padding: int = 0) -> receipt_type:
                return place(self, entry, padding)

        else:

            @command
            def place(self, entry: str, padding: int = 0, extra: int = body) -> receipt_type:
                return place(self, entry, padding + extra)

        @command
        def settle(self, position: int) -> None:
            self.settled[position] += 1
            self.accounts[random.randrange(3) if body else 0] += self.held.pop(position, 0)

        if body >= 3:

            @command
            def release(self, position: int) -> None:
                self.settle(position)

        @query
        def books(self, last: int) -> tuple[list[Seen], int, list[int], int]:
            """The last orders, all money, the orders whose timers are pending, and the most runs of one timer."""
            seen = []
            for position in list(self.orders)[-last:]:
                entry, code, previous, unit, kind, placed, *note = astuple(self.orders[position])
                seen.append(Seen(position, entry, code, previous, unit, f"{kind.value} {placed} {''.join(note)}"))
            money = sum(self.accounts.values()) + sum(self.held.values())
            return seen, money, list(self.held), max(self.settled.values(), default=0)

    return Shop
