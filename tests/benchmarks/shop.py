"""The application of the benchmarks with records, in plain Python. An order has ten fields."""

from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime

import pydantic

DATACLASSES, MODELS = "dataclasses", "pydantic models"
FILL_BATCH = 500


@dataclass
class Order:
    id: int
    customer: str
    item: str
    count: int
    price: float
    created: datetime
    tags: list[str]
    paid: int = 0
    status: str = "open"
    note: str | None = None


OrderModel = pydantic.create_model(
    "Order", **{name: (kind, getattr(Order, name, ...)) for name, kind in Order.__annotations__.items()}
)
KINDS = {DATACLASSES: Order, MODELS: OrderModel}


def plain_shop(kind: type) -> type:
    class Shop:
        def __init__(self) -> None:
            self.orders, self.balances, self.recent = {}, {}, deque(maxlen=1000)

        def fill(self, first: int) -> None:
            for key in range(first, first + FILL_BATCH):
                self.orders[key] = kind(
                    id=key,
                    customer=f"c{key % 1000}",
                    item=f"item{key}",
                    count=key % 7,
                    price=9.5,
                    created=datetime.now(UTC),
                    tags=["web"],
                )

        def assign(self, key: int) -> None:
            self.balances[f"c{key % 1000}"] = key

        def change_field(self, key: int) -> None:
            self.orders[key].paid += 1

        def pay(self, key: int) -> kind:
            order = self.orders[key]
            order.paid += 1
            self.balances[order.customer] = self.balances.get(order.customer, 0) + 1
            self.recent.append(key)
            return order

        def revenue(self) -> float:
            return sum(order.count * order.price for order in self.orders.values() if order.status == "open")

    return Shop
