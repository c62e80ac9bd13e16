"""A value that is declared as ``Any`` comes back as it was, or is refused."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic
import pytest

from raftkit_core import Replicated, command, query
from raftkit_core.testing import rehearse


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

    @command
    def note(self, value: Any) -> None:
        self.notes["a"] = value

    @command
    def note_price(self) -> None:
        self.notes["a"] = [{"price": Decimal(1)}]

    @command
    def take(self, model: Checked) -> str:
        return repr(model.price)

    @query
    def noted(self) -> Any:
        return self.notes["a"]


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
