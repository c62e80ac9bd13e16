"""Programs whose types or conversions 0.1.24 has handled in its own way: ``typed_shops.py CLASS FOLDER ACTION``."""

import asyncio
import functools
import json
import os
import sys
from decimal import Decimal
from typing import Any, Generic, TypeVar

import msgspec

from raftkit_core import Node, Part, Replicated, command, open_raft, query

T = TypeVar("T", default=Decimal)


class Table(Replicated, Generic[T]):
    rows: dict[str, T]

    @command
    def put(self, value: T) -> None:
        self.rows[str(len(self.rows))] = value

    @query
    def shown(self) -> list[str]:
        return [repr(each) for each in self.rows.values()]


class Shelf(Part, Generic[T]):
    rows: list[T]


def shop(base, run_on):
    class Shop(base, name="shop/1", run_on=run_on):
        pass

    return Shop


def holder(part, run_on):
    class Shop(Replicated, name="shop/1", run_on=run_on):
        shelf: part

        @command
        def put(self, value: Decimal) -> None:
            self.shelf.rows.append(str(value))

        @query
        def shown(self) -> list[str]:
            return [repr(each) for each in self.shelf.rows]

    return Shop


class Line(msgspec.Struct):
    price: int


as_lines = functools.partial(msgspec.convert, type=dict[str, Line])


class Converting(Replicated, name="shop/1", run_on="all"):
    """0.1.24 has guarded ``lines`` and ``held``, but not ``hidden``."""

    lines: dict[str, Line]
    hidden: dict[str, Line]
    held: dict[str, Line]

    @command
    def put(self, value: Decimal) -> None:
        for each in msgspec.convert(self.lines, dict[str, Line]).values():
            each.price += 1
        for each in as_lines(self.hidden).values():
            each.price += 2
        held = self.held
        step = msgspec.convert("3", int, strict=False)
        for each in as_lines(held).values():
            each.price += step
        self.held[str(len(held))] = Line(int(value))
        self.lines[str(len(self.lines))] = Line(int(value))
        self.hidden[str(len(self.hidden))] = Line(int(value))

    @query
    def shown(self) -> list[str]:
        return [repr(each) for each in (*self.lines.values(), *self.hidden.values(), *self.held.values())]


def class_named(name):
    form, _, run_on = name.partition(" ")
    if form == "converting":
        return Converting
    forms = {"base": (shop, Table[Decimal]), "any-base": (shop, Table[Any])}
    make, annotation = (forms | {"part": (holder, Shelf), "any-part": (holder, Shelf[Any])})[form]
    return make(annotation, run_on)


async def run(name, folder, action):
    """Return what the class shows. ``action`` is "read", or says how a run that writes ends."""
    kind = class_named(name)
    options = {"storage": "segments:log", "network": "memory:shop", "initial_cluster": {"n1": Node("memory:shop/n1")}}
    async with open_raft("n1", state_machine=kind, data_dir=folder, **options) as raft:
        app = kind(raft, timeout=60)
        for _ in range(3 * (action != "read")):
            await app.put(Decimal(15))
        shown = await app.shown()
        assert not (await raft.status()).diverged
        if action == "killed":
            await asyncio.sleep(0.5)  # it saves its level and its receipts
            print(json.dumps(shown), flush=True)
            os._exit(0)
    return shown


if __name__ == "__main__":
    print(json.dumps(asyncio.run(run(*sys.argv[1:]))))
