"""A replicated class with pydantic models, timers and recipes. ``0.1.14/stores.tar.gz`` holds its data: nothing here
may change."""

from collections import deque
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, field_validator, model_validator

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import ExpiringDict, WorkQueue

HOUR = 3600


class Card(BaseModel):
    kind: Literal["card"] = "card"
    cents: int


class Cash(BaseModel):
    """Has the fields of ``Card``, so 0.1.14 reads it as one unless its ``kind`` was given."""

    kind: Literal["cash"] = "cash"
    cents: int


class Post(BaseModel):
    by: Literal["post"]
    street: str


class Download(BaseModel):
    by: Literal["download"]
    url: HttpUrl


class Line(BaseModel):
    item: str
    count: int = Field(default=1, gt=0)
    price: Decimal = Decimal("0.50")


class Order(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)

    email: str = Field(alias="eMail")
    lines: list[Line] = Field(default_factory=list)
    payment: Card | Cash | None = None
    shipping: Annotated[Post | Download, Field(discriminator="by")] | None = None
    reference: int | str = 0
    placed: datetime | None = None
    note: str = "none"
    pieces: int = 0

    @field_validator("email")
    @classmethod
    def lower(cls, email: str) -> str:
        return email.lower()

    @model_validator(mode="after")
    def count_pieces(self) -> "Order":
        if self.lines:
            self.pieces = sum(line.count for line in self.lines)
        return self


def shown(value: Any) -> Any:
    """Return ``value`` as plain data, with the class of each model and the fields that were set."""
    if isinstance(value, BaseModel):
        return [type(value).__name__, {name: shown(each) for name, each in value}, sorted(value.model_fields_set)]
    return [shown(each) for each in value] if isinstance(value, list) else repr(value)


class Shop(Replicated, name="shop/1", run_on="all"):
    orders: dict[str, Order]
    numbers: dict[str, int]
    reminded: deque[str]
    jobs: WorkQueue[Order]
    carts: ExpiringDict[str, Line]

    @command
    def place(self, name: str, order: Order) -> None:
        self.orders[name] = order
        self.numbers[name] = self.new_id()
        self.after(seconds=HOUR, key=name).remind(name, Line(item="stamp"))

    @command
    def amend(self, name: str, changes: Order) -> None:
        """Take over only the fields that were set."""
        for field in changes.model_fields_set:
            setattr(self.orders[name], field, getattr(changes, field))

    @command
    def add_line(self, name: str, item: str, count: int) -> None:
        """Leaves an invalid model, and so fails, unless ``count`` is positive."""
        self.orders[name].lines.append(Line(item=item))
        self.orders[name].lines[-1].count = count

    @command
    def hurry(self, name: str) -> None:
        self.cancel_timer(name)
        self.after(ms=1).remind(name, Line(item="courier", count=2))

    @command
    def remind(self, name: str, enclosed: Line) -> None:
        self.reminded.append(f"{name}: {shown(enclosed)}")

    @command
    def work(self) -> str:
        """Take and acknowledge all ready jobs, and return them as JSON."""
        done = []
        while (job := self.jobs.try_take().result()) is not None:
            done.append([job.id, job.attempt, shown(job.item), self.jobs.ack(job.receipt).result()])
        return msgspec.json.encode(done).decode()

    @query
    def reminders(self) -> int:
        return len(self.reminded)

    @query
    def everything(self) -> str:
        """The state as JSON, except for the items of jobs that are not dead."""
        counts = self.jobs.counts().result()
        state = {
            "orders": [[name, shown(order), self.numbers[name]] for name, order in self.orders.items()],
            "timers": [self.timer_due_ms(name) for name in self.orders],
            "reminded": list(self.reminded),
            "jobs": {"ready": counts.ready, "delayed": counts.delayed, "taken": counts.taken},
            "dead": [[job.id, shown(job.item), job.reason] for job in self.jobs.dead_letters().result()],
            "carts": {name: shown(line) for name, line in self.carts.items().result()},
        }
        return msgspec.json.encode(state).decode()
