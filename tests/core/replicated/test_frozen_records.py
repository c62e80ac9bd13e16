"""Queries share frozen records with the committed state, unless such a record could be changed or is incomplete."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import cached_property
from typing import Annotated

import attrs
import msgspec
import pydantic
import pytest

from core.replicated.working_copies import Leader, no_checkpoints, on_leader, restored
from raftkit_core import Replicated, command, query
from raftkit_core.replicated.machine import machine_type

pytestmark = pytest.mark.virtual_time


@pytest.fixture(params=["every node", "leader", "restored leader"])
def reader_of(request, monkeypatch):
    """Store a record in a dict and in a list. The returned function runs a query, and returns the two that it got."""
    no_checkpoints(monkeypatch)

    def store(record):
        kind, seen = type(record), []

        class Table(Replicated, run_on="all"):
            by_key: dict[int, kind]
            listed: list[kind]

            @command
            def fill(self) -> None:
                self.by_key[0], self.listed = record, [record]

            @query
            def look(self) -> None:
                seen.append([*self.by_key.values(), *self.listed])

        if request.param == "every node":
            machine = machine_type(Table)()
            machine.apply(machine.schema.methods["fill"].call((), {}))
        else:
            leader = Leader(on_leader(Table))
            leader.app.fill().result()
            machine = leader.machine if request.param == "leader" else restored(leader.machine, type(leader.app))

        def read():
            machine.query(machine.schema.methods["look"].call((), {}))
            return seen.pop()

        return read

    return store


@dataclass(frozen=True)
class Dataclass:
    cents: int = 1


class Struct(msgspec.Struct, frozen=True):
    cents: int = 1


@attrs.frozen
class Attrs:
    cents: int = attrs.field(default=1, validator=attrs.validators.gt(0))


class Model(pydantic.BaseModel, frozen=True):
    cents: int = 1


class Nested(Model):
    price: Annotated[Decimal, pydantic.AfterValidator(abs)]
    day: date | None
    parts: tuple[Model, ...]


@pytest.mark.parametrize(
    "record", [Dataclass(), Struct(), Attrs(), Model(), Nested(price=2, day=date(2020, 1, 1), parts=[Model()])]
)
async def test_a_query_does_not_copy_a_frozen_record(reader_of, record):
    read = reader_of(record)
    for first, second in zip(read(), read(), strict=True):
        assert first is second
        assert first == record


@attrs.define
class MutableAttrs:
    cents: int = 1


class WithList(Model):
    tags: list[str]


class WithExtras(Model, extra="allow"):
    pass


class WithPrivate(Model):
    _visits: int = 0


class WithCache(Model):
    @cached_property
    def tags(self):
        return []


class WithMutableDefault(Model):
    tags: tuple[str, ...] = []


class WithChosenClass(Model):
    price: Annotated[str, pydantic.AfterValidator(lambda text: Decimal(text))]


@pytest.mark.parametrize(
    "record",
    [
        MutableAttrs(),
        WithList(tags=["new"]),
        WithExtras(tags=["new"]),
        WithPrivate(),
        WithCache(),
        WithMutableDefault(),
        WithChosenClass(price="2.50"),
    ],
    ids=lambda record: type(record).__name__,
)
async def test_a_query_gets_a_complete_copy_of_any_other_record(reader_of, record):
    read = reader_of(record)
    for first, second in zip(read(), read(), strict=True):
        assert first is not second
        assert (first, repr(first)) == (record, repr(record))


@attrs.frozen(slots=False)
class Derived:
    cents: int

    def __attrs_post_init__(self):
        object.__setattr__(self, "euros", self.cents / 100)


@pytest.mark.slow
async def test_a_query_sees_what_the_code_of_a_frozen_record_derives(reader_of):
    assert [each.euros for each in reader_of(Derived(250))()] == [2.5, 2.5]
