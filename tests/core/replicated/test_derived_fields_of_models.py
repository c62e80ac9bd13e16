"""A model's derived field follows a command's change, however the command has come by the model."""

import copy
from contextlib import suppress

import pytest
from pydantic import BaseModel, ValidationError, model_validator

from raftkit_core import Replicated, command, query
from raftkit_core.testing import rehearse


class Order(BaseModel):
    amount: int
    total: int = 0

    @model_validator(mode="after")
    def derive(self):
        if self.amount < 0:
            raise ValueError("a negative amount")
        self.total = 2 * self.amount
        return self


def changed(order, **fields):
    for name, value in fields.items():
        setattr(order, name, value)
    return order


def made_after_mistakes(stored):
    for amount in ("many", -1):
        with suppress(ValidationError):
            Order(amount=amount)
    return changed(Order(amount=1), amount=3)


def shop_with(make, run_on="leader"):
    class Shop(Replicated, name="shop/1", run_on=run_on):
        orders: list[Order]

        @command
        def add(self) -> None:
            self.orders.append(make(self.orders[0]) if self.orders else Order(amount=1))

        @query
        def totals(self) -> list[int]:
            return [order.total for order in self.orders]

    shop = rehearse(Shop)
    shop.add().result()
    return shop


WAYS = {
    "constructor": lambda stored: changed(Order(amount=1), amount=3),
    "constructor after mistakes": made_after_mistakes,
    "model_copy": lambda stored: stored.model_copy(update={"amount": 3}),
    "deep model_copy": lambda stored: changed(stored.model_copy(deep=True), amount=3),
    "model_copy of a new model": lambda stored: Order(amount=2).model_copy(update={"amount": 3}),
}


@pytest.mark.parametrize("way", WAYS)
def test_the_leader_refreshes_the_field(way):
    shop = shop_with(WAYS[way])
    shop.add().result()
    assert shop.totals().result() == [2, 6]


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.slow
def test_every_node_refuses_the_command_as_earlier_releases_do(way):
    shop = shop_with(WAYS[way], "all")
    with pytest.raises(TypeError, match=r"Order\.total: . would be restored as 6"):
        shop.add().result()
    assert shop.totals().result() == [2]


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy])
@pytest.mark.parametrize("run_on", ["leader", "all"])
def test_the_field_is_refreshed_in_a_plain_copy(run_on, copied):
    shop = shop_with(lambda stored: changed(copied(stored), amount=3), run_on)
    shop.add().result()
    assert shop.totals().result() == [2, 6]


def test_a_value_that_the_validator_would_overwrite_is_refused():
    shop = shop_with(lambda stored: changed(Order(amount=1), amount=3, total=7))
    with pytest.raises(TypeError, match=r"Order\.total: 7 would be restored as 6"):
        shop.add().result()
    assert shop.totals().result() == [2]
