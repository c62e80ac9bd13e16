"""Declared indexes: the order of values, kinds of records, cursors, errors, costs and deploys."""

import asyncio
import decimal
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import pairwise
from math import inf, nan
from random import Random
from typing import NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, field_validator

from core.replicated.working_copies import Leader, machine_of, no_checkpoints, restored
from raftkit_core import Node, NotUnique, Replicated, command, index, open_raft, query
from raftkit_core.errors import BadCursor, CommandRejected
from raftkit_core.replicated.indexing.ordering import COMPARABLE_VALUES, END, ordered
from raftkit_core.replicated.running import frozen
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupted, LoopInterrupter
from raftkit_core.testing import check_upgrade, rehearse
from raftkit_core.testing.cluster import memory_cluster
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client, status_of
from raftkit_http.api.envelope import node_status_of
from raftkit_http.api.redact import status_for
from raftkit_http.server.access import Caller

NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=2))


class Role(Enum):
    GUEST = "guest"
    HOST = "host"


# --- the order of values ----------------------------------------------------------------------------------------------


def any_number(dice):
    number = dice.randint(-(10 ** dice.randrange(12)), 10 ** dice.randrange(12))
    return dice.choice([number, number / 8, Decimal(number).scaleb(dice.randint(-300, 300)), inf, -inf, True, -0.0])


def any_text(dice):
    return "".join(dice.choices("\0\1\na\xff\ud800\U0001f600", k=dice.randrange(4)))


@pytest.mark.parametrize(
    "make",
    [
        any_number,
        any_text,
        lambda dice: bytes(dice.choices(b"\0\1\xff", k=dice.randrange(4))),
        lambda dice: (NOON + timedelta(hours=dice.uniform(-9, 9))).astimezone(dice.choice([UTC, EAST])),
        lambda dice: dice.choice([date.min, date.max, date.fromordinal(dice.randint(1, 10**6))]),
        lambda dice: time(dice.randrange(24), microsecond=dice.randrange(3)),
        lambda dice: dice.choice([timedelta.min, timedelta.max, timedelta(dice.uniform(-2, 2))]),
        lambda dice: UUID(int=dice.getrandbits(128)),
        lambda dice: (any_text(dice), any_number(dice)),
    ],
)
def test_bytes_sort_as_their_values(make):
    dice = Random(1)
    for low, high in pairwise(sorted(make(dice) for _ in range(500))):
        assert ordered(low) == ordered(high) if low == high else ordered(low) + END < ordered(high)
        assert COMPARABLE_VALUES.match(ordered(low) + b"\0" + ordered(high) + b"\0")[0] == ordered(low) + b"\0"


def test_the_bytes_in_cursors_never_change():
    values = None, nan, -12, 0, 1.5, "a\0", b"b", NOON, time(1), timedelta(1), UUID(int=1), Role.HOST
    assert list(map(ordered, values)) == [
        b"a",
        b"b",
        b"n1\x7f\xfe\xce\xcd\xff",
        b"n2",
        b"n3\x80\x0015\x00",
        b"sa\x00\x01\x00\x00",
        b"yb\x00\x00",
        b"d\x80\x00\xe3\x07er\x0f\x10\x00",
        b"t\x80\x00\x00\x00\x00\xd6\x93\xa4\x00",
        b"e\x80\x00\x00\x00\x14\x1d\xd7`\x00",
        b"u\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x01",
        b"shost\x00\x00",
    ]
    assert ordered(NOON.replace(tzinfo=None)) == ordered(NOON)
    assert filled().page(5).result()[1] == "bjF__8r_AG4zgAExACYv-U8"


# --- kinds of records -------------------------------------------------------------------------------------------------


@dataclass
class Derived:
    email: str
    role: Role

    def __post_init__(self) -> None:
        self.email = self.email.lower()


class Frozen(msgspec.Struct, frozen=True):
    email: str
    role: Role


class Named(NamedTuple):
    email: str
    role: Role


class Validated(BaseModel):
    email: str
    role: Role

    @field_validator("email")
    @classmethod
    def lowered(cls, email: str) -> str:
        return email.lower()


class Typed(TypedDict):
    email: str
    role: Role


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        (Derived, [UUID(int=1), UUID(int=2)]),
        (Frozen, [date.min, date.max]),
        (Named, [b"\0", b"\xff"]),
        (Validated, [Named("a", Role.HOST), Named("b", Role.HOST)]),
        (Typed, list(Role)),
    ],
)
async def test_each_kind_of_record_and_key(kind, keys, monkeypatch):
    class Users(Replicated, run_on="leader"):
        users: dict[type(keys[0]), kind] = field(default_factory=dict)
        if kind is Typed:
            hosts = index(users, lambda u: u["email"], where=lambda u: u["role"] is Role.HOST, unique=True)
        else:
            hosts = index(users, lambda u: u.email, where=lambda u: u.role is Role.HOST, unique=True)

        @command
        def add(self, number: int, role: Role) -> list[int]:
            self.users[keys[number]] = kind(email="a", role=role)
            return self.found().result()

        @query
        def found(self) -> list[int]:
            pairs = zip(self.hosts.of("a").keys(), self.hosts, strict=True)
            return [keys.index(key) for key, user in pairs if user == kind(email="a", role=Role.HOST)]

        @command
        def promote(self) -> None:
            self.users[keys[1]] = self.hosts.first()

    no_checkpoints(monkeypatch)
    leader = Leader(Users, followers=[machine_of(Users)])
    for users in rehearse(Users), leader.app:
        assert users.add(0, Role.HOST).result() == users.add(1, Role.GUEST).result() == [0]
        with pytest.raises(NotUnique, match="unique index hosts"):
            users.promote().result()
    for machine in *leader.followers, restored(leader.machine, Users):
        assert Leader(Users, machine).app.found().result() == [0]


async def test_a_record_with_a_renamed_class_is_found(monkeypatch):
    def release(role):
        class User(BaseModel):
            kind: role

        class Users(Replicated, run_on="leader"):
            users: dict[int, User] = field(default_factory=dict)
            by_kind = index(users, lambda user: user.kind.value)

            @command
            def add(self, id: int) -> None:
                self.users[id] = User(kind="host")

            @query
            def hosts(self) -> list[int]:
                return list(self.by_kind.of("host").keys())

        return Users

    no_checkpoints(monkeypatch)
    new = release(Enum("Rank", {"GUEST": "guest", "HOST": "host"}))
    follower = machine_of(new)
    Leader(release(Role), followers=[follower]).app.add(1).result()
    assert Leader(new, follower).app.hosts().result() == [1]


# --- cursors and errors -----------------------------------------------------------------------------------------------


@dataclass
class Item:
    price: Decimal | None
    code: str | None = None


class Prices(Replicated, name="prices/1", run_on="leader"):
    items: dict[int, Item]

    @command
    def put(self, id: int, price: Decimal | None, code: str | None = None) -> None:
        decimal.getcontext().prec = 2
        self.items[id] = Item(price, code)

    @command
    def put_later(self, id: int, code: str) -> None:
        self.after(ms=1).put(id, Decimal(1), code)

    @command
    def fill(self, count: int) -> None:
        self.items = {id: Item(Decimal(id // 2)) for id in range(count)}

    @command
    def remove(self, id: int) -> None:
        del self.items[id]


class Sorted(Prices):
    dearest = index(Prices.items, lambda item: -item.price)
    by_price = index(Prices.items, lambda item: item.price)
    by_code = index(Prices.items, lambda item: item.code, unique=True)

    @query
    def page(self, price: int, after: str | None = None, limit: int = 1) -> tuple[list[int], str | None]:
        found, cursor = self.dearest.of(-price).page(limit, after)
        return list(found.keys()), cursor

    @command
    def walk(self, after: str | None = None) -> tuple[list[int], str | None]:
        found, cursor = self.by_price.range(above=4, below=7).descending().page(3, after)
        return list(found.keys()), cursor

    @query
    def below(self, price: int) -> list[Item]:
        return list(self.by_price.range(below=price))

    @query
    def is_shared(self) -> bool:
        return self.by_price.first() is self.by_code.first() is self.items[0] is self.by_price.first()

    @cached_property
    def _count(self):
        return len(self.by_price)

    @query
    def count(self) -> int:
        return self._count


def filled():
    app = rehearse(Sorted)
    app.fill(20).result()
    return app


def test_a_damaged_or_foreign_cursor_is_refused():
    app = filled()
    cursor = app.page(5).result()[1]
    wrong = [app.walk().result()[1], cursor + "é", cursor + "=", cursor + "A", " " + cursor, "\0", "null"]
    wrong += [cursor[:at] for at in range(1, len(cursor))]
    wrong += [cursor[:at] + chr(ord(cursor[at]) ^ 1) + cursor[at + 1 :] for at in range(len(cursor))]
    for each in wrong:
        with pytest.raises(BadCursor, match="index dearest"):
            app.page(5, each).result()
    with pytest.raises(BadCursor, match="cannot have 0 records"):
        app.page(5, limit=0).result()
    assert app.page(5, "", 2**64 - 1).result() == ([10, 11], None)


def test_no_cursor_leaves_the_range():
    app = filled()
    indexes = Sorted.__raftkit__.indexes
    for position in b"", b"\0", END * 3, *map(ordered, range(-9, 9)):
        assert app.page(5, indexes["dearest"].cursor_at(position), 9).result()[0] in ([10, 11], [])
        assert app.walk(indexes["by_price"].cursor_at(position)).result()[0] in ([13, 12, 11], [11, 10], [])


def test_a_bound_of_another_kind_and_returned_rows_are_named():
    class Careless(Sorted):
        @query
        def before(self, text: str) -> int:
            return len(self.by_price.range(below=text)) + len(self.by_code.range(below=text))

        @query
        def rows(self) -> list[Item]:
            return self.by_price

    app = rehearse(Careless)
    assert app.before("5").result() == 0
    app.fill(2).result()
    with pytest.raises(TypeError, match="the bound '5' cannot be compared with the values of by_price"):
        app.before("5").result()
    with pytest.raises(Exception, match=r"Rows: put list\(…\) around it"):
        app.rows().result()


def test_a_cursor_outlives_its_record():
    app = filled()
    cursor = app.page(5).result()[1]
    app.remove(10).result()
    assert app.page(5, cursor).result() == ([11], None)


def test_a_lambda_has_its_own_precision_and_nan_is_in_no_range():
    app = rehearse(Sorted)
    app.put(1, Decimal(1234)).result()
    app.put(2, Decimal("NaN")).result()
    assert app.page(1234).result() == ([1], None)
    assert app.below(2000).result() == [Item(Decimal(1234))]


def test_a_cached_property_follows_an_index_and_a_caller_cannot_read_one():
    app = filled()
    assert app.count().result() == 20
    app.remove(3).result()
    assert app.count().result() == 19
    with pytest.raises(AttributeError, match=r"Sorted\.by_price is state of the cluster"):
        app.by_price.first()


@pytest.mark.slow
@pytest.mark.parametrize("retry_writes", [False, True])
async def test_the_errors_reach_a_client_as_themselves(retry_writes):
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with (
        open_raft("n1", storage="memory:", network=url, state_machine=Sorted) as raft,
        Client([url], retry_writes=retry_writes) as client,
    ):
        await raft.initialize({"n1": Node(url)})
        await raft.wait(60).any_leader()
        for app in Sorted(client), Sorted(raft):
            await app.put(1, Decimal(1), "x")
            for method, arguments, expected in (
                (app.put, (2, Decimal(1), "x"), (NotUnique, "by_code", 409)),
                (app.page, (1, "junk"), (BadCursor, "dearest", 400)),
                (app.walk, ("junk",), (BadCursor, "by_price", 400)),
            ):
                with pytest.raises(CommandRejected) as refused:
                    await method(*arguments)
                error = refused.value
                assert (type(error), error.index, status_of(error)) == expected
                assert (error.code, node_status_of(error)) == ("COMMAND_REJECTED", expected[2])


@pytest.mark.virtual_time
async def test_a_timer_that_an_index_refuses_can_be_retried():
    async with memory_cluster(1, machine=Sorted) as cluster:
        app = Sorted(await cluster.leader())
        await app.put(1, Decimal(5), "x")
        await app.put_later(2, "x")
        await asyncio.sleep(1)
        await app.remove(1)
        assert await app.retry_timers() == 1
        assert await app.below(2).until(timeout=5) == [Item(Decimal(1), "x")]


@pytest.mark.virtual_time
async def test_a_restricted_token_sees_no_indexes_in_the_status():
    async with memory_cluster(1, machine=Sorted) as cluster:
        status = await (await cluster.leader()).status()
    assert len(status_for(Caller("all", "read"), status).indexes) == 3
    assert status_for(Caller("some", "read", prefixes=("page",)), status).indexes == []


# --- long queries -----------------------------------------------------------------------------------------------------


async def test_a_query_in_a_thread_copies_only_the_records_that_it_reads(monkeypatch):
    def freeze(query):
        return frozen.FrozenRun(leader.machine, PreparedQuery(leader.machine, query), may_read_time=True)

    no_checkpoints(monkeypatch)
    monkeypatch.setattr(frozen, "COSTLY_COPY_ITEMS", 100)
    leader = Leader(Sorted)
    leader.app.fill(500).result()
    assert freeze({"type": "is_shared"}).run() is True
    run = freeze({"type": "below", "price": 2})
    leader.app.remove(0).result()
    leader.app.put(1, Decimal(9)).result()
    assert [str(each["price"]) for each in run.run()] == ["0", "0", "1", "1"]
    assert not run.has_copied_much

    ticks = iter(range(10_000))
    with pytest.raises(Interrupted):
        leader.machine.answer(Sorted.__raftkit__.methods["below"].call_type(999), LoopInterrupter(ticks.__next__, 50))
    assert next(ticks) < 100


# --- deploys ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("old", "new"), [(Prices, Sorted), (Sorted, Prices)])
def test_an_index_comes_and_goes_in_a_rolling_deploy(old, new):
    check_upgrade(old, new, lambda app: app.put(1, Decimal(1)).result())


async def test_faults_from_an_older_leader_are_logged_and_stay_editable(monkeypatch, caplog):
    no_checkpoints(monkeypatch)
    follower = machine_of(Sorted)
    old = Leader(Prices, followers=[follower]).app
    old.put(1, None, "x").result()
    old.put(2, Decimal(1), "x").result()
    assert "items[1] does not fit the index dearest: TypeError: bad operand" in caplog.text
    assert "items[1] and items[2] have the same value in the unique index by_code" in caplog.text
    new = Leader(Sorted, follower).app
    new.put(2, Decimal(3), "x").result()
    new.put(1, None, "y").result()
    with pytest.raises(TypeError, match=r"items\[3\] does not fit the index dearest"):
        new.put(3, None).result()


def test_before_a_class_has_switched_to_the_leader_an_index_is_a_scan():
    class Switching(Sorted, run_on="leader", since=2): ...

    app = rehearse(Switching, level=1)
    app.put(1, Decimal(5)).result()
    assert app.walk().result() == ([1], None)
    assert app.below(6).result() == [Item(Decimal(5))]
