"""A model's field that was never set keeps its default, which pydantic does not validate, when a command changes it."""

from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, Field, model_validator

from core.replicated.deploying import starts
from raftkit_core import Replicated, command, query
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def shop(kind, default):
    class Order(BaseModel):
        amount: int
        total: int = 0
        extra: kind = default

        @model_validator(mode="after")
        def derive(self):
            self.total = 2 * self.amount
            return self

    class Shop(Replicated, name="shop/1", run_on="leader"):
        orders: dict[str, Order]

        @command
        def store(self) -> None:
            self.orders.update(changed=Order(amount=1), moving=Order(amount=1))

        @command
        def change(self) -> None:
            self.orders["changed"].amount = 2
            self.orders["moved"] = self.orders.pop("moving")
            self.orders["moved"].amount = 2
            self.orders["copied"] = self.orders["moved"].model_copy(update={"total": 4})

        @query
        def report(self) -> list[tuple[int, str, bool]]:
            return [(each.total, str(each.extra), "extra" in each.model_fields_set) for each in self.orders.values()]

    return Shop


async def report_after_a_restart(old, new):
    async with memory_cluster(1, machine=old) as cluster:
        await old(await cluster.leader()).store()
        assert await starts(cluster, new, "n1")
        app = new(await cluster.leader())
        await app.change()
        return await app.report()


@pytest.mark.parametrize(
    ("kind", "earlier", "present"),
    [
        (float, 1.0, 1),
        (Decimal, Decimal("1.50"), Decimal("1.5")),
        (list[Decimal], [Decimal("1.50")], [Decimal("1.5")]),
        (dict[str, float], {"a": 1.0}, {"a": 1}),
        (tuple[float, ...], (1.0,), (1,)),
    ],
    ids=["float", "decimal", "list", "dict", "tuple"],
)
async def test_an_earlier_default_stays_though_it_equals_the_present_one(kind, earlier, present):
    assert await report_after_a_restart(shop(kind, earlier), shop(kind, present)) == [(4, str(earlier), False)] * 3


@pytest.mark.parametrize("kind", [int, float, Decimal, float | None])
async def test_a_default_need_not_meet_the_constraint_of_its_field(kind):
    app = shop(kind, Field(default=0, gt=0))
    found = await report_after_a_restart(app, app)
    assert [(total, float(extra), is_set) for total, extra, is_set in found] == [(4, 0, False)] * 3


@pytest.mark.parametrize("kind", [int, float, Decimal, float | None])
async def test_no_validator_corrects_a_default(kind):
    app = shop(Annotated[kind, AfterValidator(lambda extra: max(extra, 5))], 0)
    found = await report_after_a_restart(app, app)
    assert [(total, float(extra), is_set) for total, extra, is_set in found] == [(4, 0, False)] * 3
