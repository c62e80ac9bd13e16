"""The first release of the shop. The test makes the later ones by editing this text."""

from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any
from uuid import UUID, uuid4

from prices import price_of

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import WorkQueue


class Tier(Enum):
    PLAIN = "plain"


@dataclass
class Order:
    item: str
    price: int
    placed: datetime
    tier: Tier


@dataclass
class Receipt:
    key: UUID
    price: int


class Shop(Replicated, run_on="leader"):
    orders: dict[UUID, Order]
    revenue: int = 0
    parcels: WorkQueue[UUID]
    shipped: Counter[UUID]
    reminded: Counter[UUID]

    @command
    def place(self, item: str) -> Receipt:
        key, price = uuid4(), price_of(item)
        self.orders[key] = Order(item, price, datetime.now(UTC), Tier.PLAIN)
        self.revenue += price
        self.parcels.put(key, delay=4, max_attempts=100)
        self.after(ms=8000).remind(key)
        return Receipt(key, price)

    @command
    def ship(self, receipt: str, key: UUID) -> None:
        if self.parcels.ack(receipt):
            self.shipped[key] += 1

    @command
    def remind(self, key: UUID) -> None:
        self.reminded[key] += 1

    @query
    def pending(self) -> tuple[int, int]:
        return len(self.orders) - len(self.shipped), len(self.orders) - len(self.reminded)

    @query
    def books(self) -> dict[str, Any]:
        return {"orders": self.orders, "revenue": self.revenue, "shipped": self.shipped, "reminded": self.reminded}
