"""A replicated class with every kind of state, used by the tests in this folder."""

from __future__ import annotations

import msgspec

from raftkit_core import Replicated, command, errors, query


class OutOfStock(Exception):
    """The shelf has too few unreserved pieces for the request."""


class Shelf(msgspec.Struct):
    count: int = 0
    reserved: list[str] = []


class Warehouse(Replicated, name="warehouse/1", run_on="all"):
    shelves: dict[str, Shelf]
    prices: dict[str, int]
    visits: list[int]
    tags: set[str]
    closed: bool = False

    @command
    def add(self, item: str, count: int = 1, *, price: int | None = None) -> int:
        """Put ``count`` pieces on the shelf, and return how many it holds."""
        shelf = self.shelves.setdefault(item, Shelf())
        shelf.count += count
        if price is not None:
            self.prices[item] = price
        return shelf.count

    @command
    def take(self, item: str, count: int = 1) -> int:
        shelf = self.shelves.pop(item)  # changes precede the check on purpose, to test the rollback
        shelf.count -= count
        self.visits.append(self.log_index)
        self.tags.add(item)
        self.closed = True
        if shelf.count < len(shelf.reserved):
            raise OutOfStock(f"{shelf.count + count} {item} are left")
        self.shelves[item] = shelf
        self.closed = False
        return shelf.count

    @command
    def move(self, item: str, to: str, count: int) -> int:
        self.take(item, count)
        return self.add(to, count).result()

    @command
    def reserve(self, item: str, customer: str) -> Shelf:
        shelf = self.shelves[item]
        shelf.reserved.append(customer)
        if len(shelf.reserved) > shelf.count:
            raise errors.CommandRejected(f"all {item} are reserved")
        return shelf

    @command
    def replace_prices(self, prices: dict[str, int]) -> None:
        self.prices = prices

    @command
    def seen_at(self) -> tuple[int, int]:
        return self.log_index, self.time_ms

    @query
    def count(self, item: str) -> int:
        return self.shelves[item].count if item in self.shelves else 0

    @query
    def shelf(self, item: str) -> Shelf | None:
        return self.shelves.get(item)

    @query
    def names(self) -> list[str]:
        return list(self.shelves)
