"""A value that the import computes is equal on all nodes on one day, and another at a later start.

``LATER_IMPORTS=all`` runs every kind of record with every kind of value.
"""

import asyncio
import os
import sys
from importlib.util import module_from_spec, spec_from_file_location
from itertools import product

import pytest

from core.replicated.deploying import recorded, roll, snapshot, starts, starts_after_full_stop
from raftkit_core import Raft
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

SOURCE = """
import os
from collections import deque
from dataclasses import dataclass, field
from datetime import date
from typing import NamedTuple
import attrs
from msgspec import Struct
from pydantic import BaseModel, Field
from raftkit_core import Replicated, command, query

DAY = {day}

class Stamp(Struct, frozen=True, omit_defaults=True):
    day: int = DAY

{head}
    count: int
    {field}

class Box(BaseModel, arbitrary_types_allowed=True):
    row: Row

class App(Replicated, run_on={run_on!r}):
    rows: dict[int, Row]
    queue: deque[list[Row]]
    items: set[Row]
    boxes: list[Box]
    first: list[Row] = [Row(count=0)]
    {attribute}

    @command
    def add(self) -> None:
        row = Row(count=len(self.rows) + 1)
        self.rows[row.count] = row
        self.queue.append([row])
        self.items.add(row)
        self.boxes.append(Box(row=row))
        self.first.append(row)

    @query
    def shown(self) -> list[str]:
        rows = list(self.rows.values())
        assert rows == [row for row, in self.queue] == [box.row for box in self.boxes] == self.first[1:]
        assert set(rows) == self.items
        return [repr(self.begun[0]), *(repr(row.made) for row in self.first)]
"""
KINDS = {
    "model": "class Row(BaseModel, frozen=True):",
    "dataclass": "@dataclass(frozen=True)\nclass Row:",
    "dataclass with code": "@dataclass(frozen=True)\nclass Row:\n    def __post_init__(self): ...",
    "dataclass without init": "@dataclass(frozen=True)\nclass Row:",
    "model with factory": "class Row(BaseModel, frozen=True):",
    "attrs": "@attrs.frozen\nclass Row:",
    "struct": "class Row(Struct, frozen=True):",
    "short struct": "class Row(Struct, frozen=True, omit_defaults=True, tag=True):",
    "array struct": "class Row(Struct, frozen=True, omit_defaults=True, array_like=True):",
    "named tuple": "class Row(NamedTuple):",
}
DEFAULTS = {
    "dataclass without init": "field(default={}, init=False)",
    "model with factory": "Field(default_factory=lambda: {})",
}
VALUES = {
    "date": "date(2030, 1, DAY)",
    "str": "date(2030, 1, DAY).isoformat()",
    "int": "DAY",
    "str | None": "None if DAY % 2 else 'set'",
    "tuple[int, ...]": "(1, DAY)",
    "frozenset[int]": "frozenset(range(1, DAY))",
    "Stamp": "Stamp()",
}
HISTORIES = ["from the start", "added", "added after a snapshot", "added before a snapshot"]
CASES = [
    (kind, value, history, size)
    for turn, (kind, history) in enumerate(product(KINDS, HISTORIES))
    for at, (value, size) in enumerate(product(VALUES, (1, 3)))
    if os.environ.get("LATER_IMPORTS") == "all" or at == (3 * turn + turn // 4 * 3) % (2 * len(VALUES))
]


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Import the class anew on the given day. Without ``value``, it is the release that lacks the field."""

    def load(today, kind, value=None, day="int(os.environ['DAY'])", run_on="leader"):
        default = DEFAULTS.get(kind, "{}").format(VALUES.get(value))
        source = SOURCE.format(
            day=day,
            run_on=run_on,
            head=KINDS[kind].replace("BaseModel", "BaseModel, arbitrary_types_allowed=True"),
            field=f"made: {value} = {default}" if value else "",
            attribute=f"begun: list[{value}] = [{VALUES[value]}]" if value else "",
        )
        (tmp_path / "dated.py").write_text(source)
        module = module_from_spec(spec := spec_from_file_location("dated", tmp_path / "dated.py"))
        monkeypatch.setitem(sys.modules, "dated", module)
        monkeypatch.setenv("DAY", str(today))
        spec.loader.exec_module(module)
        return module.App

    monkeypatch.setattr("raftkit_core.replicated.encoding.stored_form.written_in_full", set())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    return load


@pytest.fixture(autouse=True)
def with_receipts(tmp_path, monkeypatch):
    """Only a node with a folder and a durable log checks its replay."""
    start = Raft.start

    def start_in_folder(node_id, **options):
        (tmp_path / node_id).mkdir(exist_ok=True)
        return start(node_id, data_dir=tmp_path / node_id, **options)

    monkeypatch.setattr(Raft, "start", start_in_folder)
    monkeypatch.setattr("raftkit_core.node.parts.MemoryLogStorage", ())


async def add(cluster):
    """Store a record, and return the default that the leader's import has given it."""
    app = (leader := await cluster.leader()).machine.schema.owner
    await app(leader).add()
    return repr(app.begun.initial[0])


async def check(cluster, expected):
    await asyncio.sleep(0.3)
    for raft in cluster.rafts.values():
        assert await raft.machine.schema.owner(raft).shown() == expected
        assert not (await raft.status()).diverged
    assert len({raft.machine.digest() for raft in cluster.rafts.values()}) == 1


async def snapshots(cluster):
    for raft in cluster.rafts.values():
        await snapshot(raft)


@pytest.mark.parametrize(("kind", "value", "history", "size"), CASES)
@pytest.mark.thorough(unless="^dataclass with code-str-from the start-1$")
async def test_stored_values_outlast_the_starts_of_later_days(imported, kind, value, history, size):
    app = imported(1, kind, value if history == "from the start" else None)
    async with memory_cluster(size, machine=app) as cluster:
        names = sorted(cluster.rafts)
        await app(cluster.raft("n1")).add()
        if history == "added after a snapshot":
            await snapshots(cluster)
        if history != "from the start":
            assert await starts(cluster, imported(1, kind, value), *names, crash=True)
        await recorded(cluster)
        if history == "added before a snapshot":
            await snapshots(cluster)
        expected = [await add(cluster)] * 4
        for day, stopped, crash in ((2, names[-1:], True), (3, names, True), (4, names[:2], True), (5, names, False)):
            assert await starts(cluster, imported(day, kind, value), *stopped, crash=crash)
            expected.append(await add(cluster))
            await check(cluster, expected)
            if day == 3:
                await snapshots(cluster)


async def test_a_node_starts_on_the_day_after_a_deploy_to_an_idle_cluster(imported):
    async with memory_cluster(3, machine=imported(1, "model", "date")) as cluster:
        expected, edited = [await add(cluster)] * 3, "int(os.environ['DAY'])  # edited"
        follower = min(cluster.rafts.keys() - {(await (await cluster.leader()).status()).id})
        await asyncio.sleep(3)
        for day in (1, 2):
            assert await starts(cluster, imported(day, "model", "date", edited), follower)
        await check(cluster, expected)


@pytest.mark.parametrize("value", ["date", "str"])
async def test_a_replay_on_every_node_names_the_values_that_have_changed(imported, caplog, value):
    async with memory_cluster(1, machine=imported(1, "struct", value, run_on="all")) as cluster:
        await asyncio.sleep(1)
        await add(cluster)
        await cluster.kill("n1")
        await cluster.start("n1", machine=imported(2, "struct", value, run_on="all"))
        await cluster.eventually(lambda: "default of Row.made, begun, first has changed" in caplog.text, "the names")


@pytest.mark.parametrize("kind", ["model", "dataclass", "short struct"])
@pytest.mark.thorough
async def test_a_constant_can_replace_the_computed_default(imported, kind):
    async with memory_cluster(3, machine=(app := imported(1, kind))) as cluster:
        await app(cluster.raft("n1")).add()
        await roll(cluster, imported(1, kind, "int"))
        await roll(cluster, imported(2, kind, "int"))
        expected = ["1", "1", "1", await add(cluster)]
        assert not await starts(cluster, imported(2, kind, "int", day=7), "n1")
        assert await starts(cluster, imported(3, kind, "int"), "n1")
        await snapshot(cluster.raft("n1"))
        await roll(cluster, imported(3, kind, "int", day=1))
        await check(cluster, expected)
        assert await starts_after_full_stop(cluster, imported(3, kind, "int", day=7))
        await check(cluster, expected)
