"""The export, the feed and corrections, on embedded nodes."""

import asyncio
import json
from contextlib import aclosing
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import msgspec
import pytest
from office import Booking, Office, OnEveryNode, Seat, apply, listed
from tills import Till, everywhere, followers, install, running

from raftkit_core import Config, Replicated, command
from raftkit_core.errors import (
    BadRequest,
    CommandRejected,
    Compacted,
    ConfigError,
    NotFound,
    Overloaded,
    PreconditionFailed,
    QuorumNotEnough,
    RequestTooLarge,
)
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.replicated.leader.effects import Effect, decode_effect
from raftkit_core.replicated.rows import EffectRows
from raftkit_core.state_machine.change_sets import Change
from raftkit_core.types.data import AppliedEffect, CorrectState

pytestmark = pytest.mark.virtual_time


async def cursor_of(raft):
    return (await listed(raft.export()))[-1].cursor


async def since(raft, cursor, kind=None):
    return await listed(raft.changes(kind, after=cursor, follow=False))


async def correct(raft, path, text):
    return await raft.call(CorrectState(path, text, (await NodeAccess(raft).data.get(path, 5)).check))


def with_sets(mirror):
    return mirror | {"by_guest": {guest: sorted(held) for guest, held in mirror["by_guest"].items()}}


def as_from_an_older_leader(raft, index):
    for revision, encoded in raft.machine.recent.after(index):
        count = 7 if type(decode_effect(encoded)) is Effect else 5
        fields = msgspec.msgpack.decode(encoded, type=list[msgspec.Raw])[:count]
        yield AppliedEffect("c", revision, msgspec.msgpack.encode(fields))


@pytest.mark.slow
@pytest.mark.parametrize("commands", [15, pytest.param(400, marks=pytest.mark.slow)])
@pytest.mark.thorough(unless="^15$")
async def test_an_export_plus_the_feed_is_the_state(commands):
    async with running(1, Office) as (_, raft):
        for first in range(0, commands, 5):
            plain, typed = await listed(raft.export()), await listed(raft.export(Office))
            state = raft.machine.state
            for seed in range(first, first + 5):
                await Office(raft).scramble(seed)
            mirror = apply({}, typed + await since(raft, typed[-1].cursor, Office), lambda key: key)
            assert mirror == {name: getattr(state, name) for name in Office.__raftkit__.attributes}
            expected = with_sets(apply({}, await listed(raft.export())))
            assert with_sets(apply({}, plain + await since(raft, plain[-1].cursor))) == expected
            older = EffectRows(None).change_sets(list(as_from_an_older_leader(raft, plain[-1].index)))
            assert with_sets(apply({}, plain + older)) == expected
            assert {(each.method, each.date) for each in older} <= {(None, None)}


async def test_a_deque_reports_what_was_added_and_removed():
    async with running(1, Office) as (_, raft):
        for call in ("extend", [[1, 2]]), ("append", [3]), ("popleft", []), ("rotate", [1]):
            await Office(raft).queue(*call)
        assert [[(row.op, row.value) for row in each.changes] for each in await since(raft, None)] == [
            [("append", 1), ("append", 2)],
            [("append", 3)],
            [("popleft", 1)],
            [("pop", 1), ("appendleft", 3)],
        ]


async def test_the_feed_names_the_method_and_the_date_also_of_a_timer():
    async with running(3, Office) as (cluster, leader):
        follower, began = followers(cluster, leader)[0], leader._core.clock.wall()
        async with aclosing(follower.changes(Office, after=await cursor_of(leader))) as feed:
            await Office(leader).add("bolt", later=True)
            await Office(leader).book("ann")
            booked, added = await anext(feed), await anext(feed)
            assert (booked.method, added.method) == ("book", "add")
            assert Change("set", ("bookings", 1), Booking(guest="ann")) in booked.changes
            assert began - 0.01 <= booked.date.timestamp() <= added.date.timestamp() <= leader._core.clock.wall() + 0.01
            for node in followers(cluster, follower):
                await cluster.kill(node.id)
            with pytest.raises(QuorumNotEnough):
                await anext(feed)


@pytest.mark.parametrize("kind", [Office, OnEveryNode])
async def test_an_export_is_of_one_moment_and_only_two_run(kind):
    async with running(1, kind) as (_, raft):
        await kind(raft).book("ann", 2)
        expected = await listed(raft.export())
        async with aclosing(raft.export()) as first, aclosing(raft.export()) as second:
            begun, _ = await anext(first), await anext(second)
            with pytest.raises(Overloaded):
                await anext(raft.export())
            await kind(raft).add("bolt")
            await kind(raft).book("bob")
            assert [begun, *await listed(first)] == expected
        assert apply({}, await listed(raft.export(attributes=["total"]))) == {"total": 3}


async def test_a_reader_that_has_missed_changes_is_told():
    async with running(1, Office, config=Config(feed_bytes=2000)) as (_, raft):
        cursor = await cursor_of(raft)
        async with aclosing(raft.changes(after=cursor)) as slow:
            await Office(raft).add("bolt")
            await anext(slow)
            for _ in range(20):
                await Office(raft).add("bolt")
            for _ in range(2):
                with pytest.raises(Compacted):
                    await anext(slow)
        kept = await since(raft, None)
        assert 1 < len(kept) < 10
        for wrong in cursor, f"other:{kept[-1].index}", f"{raft.cluster_id}:1000":
            with pytest.raises(Compacted):
                await since(raft, wrong)


@pytest.mark.slow
async def test_the_feed_has_the_changes_that_a_restart_has_replayed():
    async with running(3, Office) as (cluster, raft):
        for item in ("bolt", "nut", "screw"):
            await Office(raft).add(item)
        before = await since(raft, None)
        await cluster.restart(raft.id)
        await cluster.leader()
        assert len(before) == 3
        assert await since(cluster.rafts[raft.id], None) == before


async def test_after_a_restore_only_a_reader_that_had_every_change_continues():
    async with running(1, Office) as (cluster, raft):
        await Office(raft).add("bolt")
        await Office(raft).add("nut")
        behind, current = await since(raft, None)
        raft = await install(cluster, raft.id, Office)
        await cluster.leader()
        raft.trigger().snapshot()
        await asyncio.sleep(1)
        raft = await install(cluster, raft.id, Office)
        await Office(raft).add("pin")
        assert [each.changes for each in await since(raft, current.cursor)] == [[Change("set", ("stock", "pin"), 1)]]
        with pytest.raises(Compacted):
            await since(raft, behind.cursor)


class Restless(Office, name="office/1"):
    @command
    def touch(self, item: str) -> None:
        self.stock[item] = self.stock.pop(item)
        self.new_id()


@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 3])
@pytest.mark.thorough(unless="^1$")
async def test_commands_without_an_event_do_not_outdate_a_cursor(voters):
    async with running(voters, Restless, config=Config(feed_bytes=2000)) as (cluster, raft):
        await Restless(raft).add("bolt")
        await Restless(raft).add("nut")
        _, current = await since(raft, None)
        for _ in range(2):
            for _ in range(10):
                await Restless(raft).touch("bolt")
                with pytest.raises(KeyError):
                    await Restless(raft).touch("missing")
            assert await since(raft, current.cursor) == []
            raft.trigger().snapshot()
            await asyncio.sleep(1)
            raft = await install(cluster, raft.id, Restless)
        await Restless(raft).add("pin")
        assert [each.changes for each in await since(raft, current.cursor)] == [[Change("set", ("stock", "pin"), 1)]]


@pytest.mark.slow
async def test_the_feed_begins_at_the_switch_to_the_leader():
    class Before(Replicated, name="office/1", run_on="all"):
        total: int = 0

        @command
        def add(self, item: str) -> None:
            self.total += 1

    class Switched(Before, name="office/1", run_on="leader", since=2, new_in={2: []}):
        pass

    async with running(3, Before) as (cluster, _):
        raft = await install(cluster, "n1", Switched)
        before = await cursor_of(raft)
        await Switched(raft).add("bolt")
        for refused in since(raft, before), correct(raft, ["total"], "1"):
            with pytest.raises(BadRequest, match="runs on every node"):
                await refused
        for node in "n2", "n3":
            await install(cluster, node, Switched)
        await cluster.eventually(lambda: raft.machine.runs_on_leader, "the switch", 120)
        after = await cursor_of(raft)
        await Switched(raft).add("bolt")
        assert len(await since(raft, after)) == 1
        with pytest.raises(Compacted):
            await since(raft, before)


async def test_a_class_that_does_not_fit_skips_no_change():
    class Other(Replicated, name="office/1", run_on="leader"):
        stock: dict[str, date]

        @command
        def nothing(self) -> None: ...

    async with running(1, Office) as (_, raft):
        await Office(raft).add("bolt")
        async with aclosing(raft.changes(Other, follow=False)) as feed:
            for _ in range(2):
                with pytest.raises(ConfigError, match="stock does not fit"):
                    await anext(feed)
        with pytest.raises(BadRequest, match="runs office/1"):
            await since(raft, None, Till)
        with pytest.raises(NotFound):
            await listed(raft.export(attributes=["stok"]))


@pytest.mark.slow
async def test_corrections_reach_all_nodes_and_the_feed():
    async with running(3, Office) as (cluster, leader):
        raft = followers(cluster, leader)[0]
        await Office(raft).book("ann", 3)
        await correct(raft, ["bookings", "1", "price"], '"9.00"')
        await correct(raft, ["bookings", "2"], None)
        await correct(raft, ["bookings", "7"], (await NodeAccess(raft).data.get(["bookings", "1"], 5)).json)
        await correct(raft, ["seats", '{"row":1}'], json.dumps("0" * 32))
        await correct(raft, ["nested", "2030-01-01"], '{"1":[1]}')
        await correct(raft, ["nested", "2030-01-01", "2"], "[2]")
        await correct(raft, ["stock", "5"], "1")
        assert await everywhere(cluster, "revenue", of=Office) == Decimal("20.50")
        assert len({each.machine._state.hash for each in cluster.rafts.values()}) == 1
        _, *events = await since(leader, None, Office)
        assert {each.method for each in events} == {"<correction>"}
        assert [row.path[-1] for each in events for row in each.changes] == [1, 2, 7, Seat(1), date(2030, 1, 1), 2, "5"]


async def test_a_correction_is_refused_if_the_record_has_changed_even_just_before():
    async with running(3, Office) as (_, raft):
        check = (await NodeAccess(raft).data.get(["total"], 5)).check
        calls = [raft.call(CorrectState(["total"], text, check)) for text in "12"]
        assert list(map(type, await asyncio.gather(*calls, return_exceptions=True))) == [int, PreconditionFailed]


async def test_a_wrong_correction_changes_nothing():
    async with running(1, Office) as (_, raft):
        await Office(raft).book("ann")
        cursor = await cursor_of(raft)
        for path, text, why in [
            ("total", '"many"', "Expected `int`"),
            ("total", "9" * 30, "(?i)int|range"),
            ("total", None, "cannot be deleted"),
            ("total x", "1", "no dict or record"),
            ("bookings 1 price", '"-1"', "greater than"),
            ("bookings 1 prize", '"1"', "prize"),
            ("bookings 1 guest", None, "cannot be deleted"),
            ("bookings 1 price", None, "cannot be deleted"),
            ("bookings 2 guest", '"bob"', "the key before 'guest' does not exist"),
            ("note", (await NodeAccess(raft).data.get(["note"], 5)).json, "cannot express"),
        ]:
            with pytest.raises(CommandRejected, match=why):
                await correct(raft, path.split(), text)
        await Office(raft).add("bolt")
        assert [each.changes for each in await since(raft, cursor)] == [[Change("set", ("stock", "bolt"), 1)]]


@pytest.mark.slow
async def test_a_cursor_may_lie_inside_a_batch():
    async with running(3, Office) as (_, raft):
        await asyncio.gather(*(Office(raft).add("x" * length) for length in range(20)))
        events = await since(raft, None)
        assert [len(each.changes[0].path[1]) for each in events] == list(range(20))
        assert await since(raft, events[10].cursor) == events[11:]


async def test_all_kept_changes_can_be_listed_while_writes_displace_the_oldest():
    async with running(1, Office, config=Config(feed_bytes=2000)) as (_, raft):
        for _ in range(20):
            await Office(raft).add("bolt")
        feed = await NodeAccess(raft).data.feed("", "", None, False, 5)
        for _ in range(2):
            await Office(raft).add("bolt")
        assert [each.revision for each in await feed.take(99, 1)] == [each.index for each in await since(raft, None)]


@dataclass(eq=False)
class Offer:
    price: int
    extras: dict[str, int]
    least_price = 0

    def __post_init__(self):
        if self.price < self.least_price:
            raise ValueError("too cheap")


class Refund(Booking):
    pass


class Offers(Replicated, run_on="leader"):
    offers: dict[int, Offer]
    lines: list[str]
    sales: dict[int, Booking | Refund]

    @command
    def fill(self, count: int) -> None:
        self.offers[1], self.lines = Offer(0, {"a": 1, "b": 2}), ["x" * 100] * count
        self.sales = {1: Booking(guest="ann", code=b""), 2: Refund(guest="bob", code=b"")}


async def test_a_correction_does_not_turn_a_model_into_one_that_looks_alike():
    async with running(1, Offers) as (_, raft):
        await Offers(raft).fill(0)
        for path in ["sales"], ["sales", "2"]:
            with pytest.raises(CommandRejected, match="cannot express"):
                await correct(raft, path, (await NodeAccess(raft).data.get(path, 5)).json)
        await correct(raft, ["sales", "2", "guest"], '"eve"')
        await correct(raft, ["sales", "1"], None)
        assert raft.machine.state.sales == {2: Refund(guest="eve", code=b"")}


async def test_a_correction_can_satisfy_a_stricter_validator(monkeypatch):
    async with running(1, Offers) as (_, raft):
        await Offers(raft).fill(0)
        await correct(raft, ["offers", "1", "extras", "a"], None)
        assert (await NodeAccess(raft).data.get(["offers", "1", "extras"], 5)).json == '{"b":2}'
        monkeypatch.setattr(Offer, "least_price", 1)
        with pytest.raises(CommandRejected, match="too cheap"):
            await correct(raft, ["offers", "1", "price"], "-5")
        await correct(raft, ["offers", "1", "price"], "5")
        assert (await NodeAccess(raft).data.get(["offers", "1"], 5)).json == '{"price":5,"extras":{"b":2}}'


async def test_a_look_up_refuses_a_long_list_without_encoding_all_of_it(monkeypatch):
    async with running(1, Offers) as (_, raft):
        await Offers(raft).fill(500)
        assert json.loads((await NodeAccess(raft).data.get(["lines"], 5)).json) == ["x" * 100] * 500
        await Offers(raft).fill(9000)
        encode, parts = raft.machine._state.encode, []
        monkeypatch.setattr(raft.machine._state, "encode", lambda value: parts.append(encode(value)) or parts[-1])
        with pytest.raises(RequestTooLarge):
            await NodeAccess(raft).data.get(["lines"], 5)
        assert 0 < sum(map(len, parts)) < 300_000


async def test_collections_can_be_replaced_whole():
    async with running(1, Office) as (_, raft):
        for name, text in ("line", "[%d]"), ("latest", '{"maxlen":3,"items":[%d]}'), ("by_guest", '{"a":[%d]}'):
            for number in 1, 2:
                await correct(raft, [name], text % number)
                assert (await NodeAccess(raft).data.get([name], 5)).json == text % number
