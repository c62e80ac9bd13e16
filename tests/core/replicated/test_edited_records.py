"""``check deploy`` notices what the edited code of a record does to stored data."""

from dataclasses import dataclass

import attrs
import msgspec
import pytest
from pydantic import BaseModel, model_validator

from core.replicated.deploying import forecast, starts
from raftkit_core import Replicated, command, query
from raftkit_core.testing.cluster import memory_cluster

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def accounts(*, ignores_case=False, has_new_command=False):
    @dataclass(frozen=True)
    class Address:
        text: str

        if ignores_case:

            def __eq__(self, other):
                return self.text.lower() == other.text.lower()

            def __hash__(self):
                return hash(self.text.lower())

    class Accounts(Replicated, name="accounts/1", run_on="leader"):
        credit: dict[Address, int]
        blocked: dict[int, set[Address]]

        @command
        def add(self, attribute: str, texts: list[str]) -> None:
            target = self.credit if attribute == "credit" else self.blocked.setdefault(1, set())
            target.update(dict.fromkeys(map(Address, texts), 10))

        if has_new_command:

            @command
            def close(self) -> None: ...

    return Accounts


@pytest.mark.parametrize("has_new_command", [False, True])
@pytest.mark.parametrize("attribute", ["credit", "blocked"])
@pytest.mark.thorough(unless="blocked-True")
async def test_a_release_is_refused_if_two_stored_keys_become_equal(tmp_path, attribute, has_new_command):
    old = accounts()
    new = accounts(ignores_case=True, has_new_command=has_new_command)
    async with memory_cluster(1, machine=old) as cluster:
        raft = await cluster.leader()
        await old(raft).add(attribute, ["ann", *map(str, range(300))])  # more than one frame
        assert (await forecast(raft, new, tmp_path)).verdict == "reversible"
        await old(raft).add(attribute, ["Ann"])
        found = await forecast(raft, new, tmp_path)
    assert (found.verdict, found.starts_after_full_stop) == ("refused", False)
    assert "would become one" in found.reason


def shop(library, free_from):
    def derive(self):
        self.shipping = 0 if self.total >= free_from else 5
        self.secret = f"hash of {self.secret}"
        return self

    class Order({"struct": msgspec.Struct, "model": BaseModel}.get(library, object)):
        total: int
        secret: str
        shipping: int = 0

        if library == "model":
            check = model_validator(mode="after")(derive)
        elif library == "attrs":
            __attrs_post_init__ = derive
        else:
            __post_init__ = derive

    record = {"dataclass": dataclass, "attrs": attrs.define}.get(library, lambda kind: kind)(Order)

    class Shop(Replicated, name="shop/1", run_on="leader"):
        orders: dict[int, list[record]]

        @command
        def store(self, totals: list[int]) -> None:
            self.orders.update((total, [record(total=total, secret="s")]) for total in totals)

        @query
        def shipping(self) -> list[int]:
            return [order.shipping for (order,) in self.orders.values()]

    return Shop


@pytest.mark.parametrize("library", ["dataclass", "attrs", "struct", "model"])
@pytest.mark.thorough(unless="attrs")
async def test_stale_derived_fields_are_counted_until_their_records_are_stored_anew(tmp_path, library):
    old = shop(library, 50)
    new = shop(library, 100)
    async with memory_cluster(1, machine=old) as cluster:
        raft = await cluster.leader()
        await old(raft).store([20, 70, 80, 120])
        assert (await forecast(raft, old, tmp_path)).stale == {}
        found = await forecast(raft, new, tmp_path)
        assert (found.verdict, found.stale) == ("reversible", {"Order.shipping in orders": 2})
        assert await starts(cluster, new, "n1")
        raft = await cluster.leader()
        await new(raft).store([70])
        assert await new(raft).shipping() == [5, 5, 0, 0]
        assert (await forecast(raft, new, tmp_path)).stale == {"Order.shipping in orders": 1}


async def test_a_restore_that_gives_another_hash_is_refused(tmp_path):
    app = shop("dataclass", 50)
    async with memory_cluster(1, machine=app) as cluster:
        raft = await cluster.leader()
        await app(raft).store([20])
        dict.clear(raft.machine.get_state().orders)
        found = await forecast(raft, app, tmp_path)
    assert (found.verdict, found.reason) == ("refused", "this code restores another state than the backup has")
