"""Ids, untyped values, inner commands, ``clear`` and indexes give the right result, or refuse."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from math import inf
from typing import Any
from uuid import UUID

import pydantic
import pytest

from raftkit_core import Replicated, command, index, query
from raftkit_core.errors import ConfigError
from raftkit_core.recipes import ExpiringDict, listing
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing import rehearse
from raftkit_core.testing.cluster import memory_cluster
from raftkit_http.protocol.results import json_data


@dataclass
class Book:
    tags: set[str]


class Checked(pydantic.BaseModel):
    extra: Any = None
    price: Any = None

    @pydantic.field_validator("price")
    @classmethod
    def as_decimal(cls, price):
        return price and Decimal(price)


class Shop(Replicated, name="shop/1"):
    notes: dict[str, Any]
    codes: ExpiringDict[str, int]

    @command
    def next_id(self) -> int:
        return self.new_id()

    @command
    def note(self, value: Any) -> None:
        self.notes["a"] = value

    @command
    def note_price(self) -> None:
        self.notes["a"] = [{"price": Decimal(1)}]

    @command
    def take(self, model: Checked) -> str:
        return repr(model.price)

    @command
    def redeem(self, code: str) -> bool:
        return self.codes.pop(code) is not None

    @command
    def forget(self, code: str) -> None:
        self.codes.pop(code)
        _ = self.codes.pop(code)
        self.codes.pop(code) if code else self.codes.pop("")
        self._drop(code)

    def _drop(self, code):
        return self.codes.pop(code)

    @query
    def noted(self) -> Any:
        return self.notes["a"]


@pytest.mark.virtual_time
async def test_ids_have_twelve_digits_and_grow_across_leaders():
    async with memory_cluster(3, machine=Shop) as cluster:
        leader = await cluster.leader()
        first = await Shop(leader).next_id()
        assert await Shop(leader).next_id() == first + 1
        await leader.transfer_leader()
        later = await Shop(leader).next_id()
    assert 10**11 < first + 1 < later < 10**12


@pytest.mark.parametrize("value", [Decimal(1), UUID(int=1), datetime(2020, 1, 1), {"in": [Book(set())]}])
def test_any_refuses_what_would_come_back_as_something_else(value):
    with pytest.raises(TypeError, match="would lose its type"):
        rehearse(Shop).note(value)


def test_any_is_checked_in_the_state_and_takes_plain_data():
    shop = rehearse(Shop)
    with pytest.raises(TypeError, match="Decimal would lose its type"):
        shop.note_price()
    shop.note(plain := {"a": [1, 2.5, None, "b", b"c", True]})
    assert shop.noted().result() == plain
    shop.note(datetime(2020, 1, 1, tzinfo=UTC))


def test_any_in_a_model_takes_only_what_its_validators_restore():
    assert rehearse(Shop).take(Checked(price="1.50")) == "Decimal('1.50')"
    with pytest.raises(TypeError, match="would lose its type"):
        rehearse(Shop).take(Checked(price="1.50", extra=UUID(int=1)))


def test_the_none_of_an_inner_command_must_be_read_unless_it_is_a_statement():
    shop = rehearse(Shop)
    shop.forget("guessed")
    with pytest.raises(TypeError, match=r"pop\(\) has returned None"):
        shop.redeem("guessed")


def test_clear_removes_everything_or_names_the_limit(monkeypatch):
    monkeypatch.setattr(listing, "MAX_CLEARED", 3)
    codes = rehearse(Shop).codes
    for code in "abcd":
        codes.set(code, 1, ttl=inf)
    with pytest.raises(ValueError, match=r"repeat clear\(limit="):
        codes.clear()
    assert [codes.clear(limit=1), codes.clear(), codes.clear()] == [1, 3, 0]


def test_json_tells_infinity_from_a_missing_value():
    assert json.dumps(json_data({"ttl": [inf, -inf, None, 1.5]})) == '{"ttl": [1e+308, -1e+308, null, 1.5]}'


def test_an_index_must_not_depend_on_the_order_of_a_set():
    def library(formula):
        class Library(Replicated):
            books: dict[int, Book] = {}  # noqa: RUF012
            by_tags = index(books, formula)

    with pytest.raises(ConfigError, match="order of a set"):
        library(lambda book: ",".join(book.tags))
    library(lambda book: ",".join(sorted(book.tags)))


def test_a_simple_machine_must_name_the_type_of_its_state():
    class Unnamed(SimpleStateMachine):
        apply = get_state = set_state = lambda self, *_: None

    class Named(Unnamed):
        state_type = Any

    with pytest.raises(ConfigError, match="Unnamed names no state_type"):
        Unnamed()
    assert Named().name == "Unnamed/1"
