"""A replicated class with many kinds of state. ``0.1.13/stores.tar.gz`` holds its data: nothing here may change."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from raftkit_core import Replicated, command, query


class NoCopyLeft(Exception):
    """Every copy of the book is lent."""


class Book(msgspec.Struct):
    copies: int
    readers: list[str]


@dataclass(frozen=True)
class Loan:
    title: str
    index: int
    time_ms: int


class Lending(Replicated, name="lending/1", run_on="all"):
    books: dict[str, Book]
    by_reader: dict[str, dict[str, int]]
    loans: list[Loan]
    readers: set[str]
    fees: float = 0.0
    newest: str | None = None

    @command
    def buy(self, title: str, copies: int = 1) -> int:
        self.books.setdefault(title, Book(0, [])).copies += copies
        self.newest = title
        return self.books[title].copies

    @command
    def lend(self, title: str, reader: str) -> Loan:
        self.books[title].readers.append(reader)
        self.by_reader.setdefault(reader, {})[title] = self.log_index
        self.loans.append(Loan(title, self.log_index, self.time_ms))
        self.readers.add(reader)
        self.fees += 0.1
        if len(self.books[title].readers) > self.books[title].copies:
            raise NoCopyLeft(title)
        return self.loans[-1]

    @command
    def rename(self, old: str, new: str) -> None:
        self.buy(new, self.books.pop(old).copies).result()

    @query
    def everything(self) -> str:
        """The whole state as JSON, with every dict in its own order."""
        books, by_reader = list(self.books.items()), list(self.by_reader.items())
        state = [books, by_reader, self.loans, sorted(self.readers), self.fees, self.newest]
        return msgspec.json.encode(state).decode()
