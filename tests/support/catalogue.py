"""A replicated class with parameters of many types, for tests of calls from outside Python."""

from __future__ import annotations

import enum
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pydantic

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import WorkQueue


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Node:
    """This record has the name of one of raftkit's own types."""

    url: str
    tries: int = 0
    children: list[Node] = field(default_factory=list)

    def __post_init__(self) -> None:
        assert self.tries >= 0


class Job(pydantic.BaseModel):
    url: str
    body: bytes = b""
    tries: int = pydantic.Field(default=0, ge=0)


class Catalogue(Replicated, run_on="leader"):
    stock: dict[str, int]
    jobs: WorkQueue[Job]

    @command
    def add(self, item: str, count: Annotated[int, msgspec.Meta(ge=1)] = 1) -> int:
        """Add to the stock of an item.

        Returns the new stock.
        """
        self.stock[item] = self.stock.get(item, 0) + count
        return self.stock[item]

    @command
    def drop(self, item: str) -> None:
        del self.stock[item]

    @command
    def _tidy(self) -> None:
        self.stock.clear()

    @query
    def count(self, item: str) -> int:
        return self.stock.get(item, 0)

    @query
    def root(self) -> Node:
        return Node("/", children=[Node("/a")])

    @query
    def odd(self) -> dict[tuple[int, int], tuple[float, bytes]]:
        return {(1, 2): (float("nan"), b"\xff")}

    @command
    def seen(
        self,
        *,
        text: str = "",
        note: str | None = "",
        number: int | None = 0,
        ratio: float = 0,
        flag: bool = False,
        either: int | str = 0,
        anything: Any = None,
        data: bytes = b"",
        colour: Colour = Colour.RED,
        level: Literal[1, 2, "3"] = 1,
        when: datetime | None = None,
        delay: timedelta = timedelta(0),
        price: Decimal = Decimal(0),
        tags: frozenset[str] = frozenset(),
        by_id: dict[int, bytes] | None = None,
        node: Node | None = None,
        recent: deque[Node] | None = None,
        votes: Counter[int] | None = None,
        path: Path = Path("/tmp"),
        type: str = "",
        name: str,
    ) -> str:
        """Show the argument called ``name`` as the method sees it."""
        return repr(locals()[name])
