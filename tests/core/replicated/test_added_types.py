"""Deques, the dicts of ``collections``, paths and pydantic models: what the random programs do not cover."""

import asyncio
import dataclasses
import subprocess
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path, PurePosixPath
from typing import Annotated, Generic, Literal, TypeVar
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from core.replicated.test_ordinary_python import Replica, Scripted, throw
from core.replicated.test_over_http import node
from raftkit_core import Replicated, command, query
from raftkit_core.errors import BadCommand, ConfigError
from raftkit_core.replicated.encoding import copying, datatypes, snapshot_frames
from raftkit_core.replicated.encoding.annotations import with_model_unions
from raftkit_core.replicated.machine import machine_type
from raftkit_core.testing import check_upgrade, rehearse
from raftkit_http import Client

T = TypeVar("T")


@dataclass
class Entry:
    amount: int


@dataclass
class Window(Generic[T]):
    recent: deque[T] = field(default_factory=lambda: deque(maxlen=2))
    hits: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))


class Stores(Scripted):
    entries: deque[Entry]
    recent: deque[int] = deque(maxlen=3)  # noqa: RUF012
    by_user: defaultdict[str, deque[int]]
    credit: defaultdict[str, defaultdict[str, int]] = defaultdict(lambda: defaultdict(lambda: 100))  # noqa: RUF012
    words: Counter[str] = Counter(a=1)  # noqa: RUF012
    lru: OrderedDict[str, int]
    window: Window[Path]
    plain: list[int] = field(default_factory=lambda: [1])
    limit: int = field(default=7)
    tags: set[str] = msgspec.field(default_factory=set)
    names: list[str] = pydantic.Field(default_factory=lambda: ["ann"])
    groups: dict[str, dict[str, set[int]]]


def fill(app):
    app.entries.append(Entry(1))
    app.recent.extend(range(5))
    app.by_user["ann"].append(1)
    app.credit["ann"]["eur"] -= 1
    app.words.update("abb")
    app.lru.update(a=1, b=2)
    app.lru.move_to_end("a")
    app.window.recent.extend(map(Path, "xyz"))


def go_on(app):
    app.recent.append(5)
    app.window.recent.append(Path("last"))
    return [
        *(app.entries[0].amount, app.recent, app.by_user["ann"], app.by_user["bob"]),
        *(app.credit["ann"]["eur"], app.credit["ann"]["usd"], app.credit["bob"]["usd"]),
        *(app.words["a"], app.words["z"], list(app.lru), [each.name for each in app.window.recent]),
    ]


def listed(app):
    return [list(each) if isinstance(each, deque) else each for each in go_on(app)]


EXPECTED = [1, [3, 4, 5], [1], [], 99, 100, 100, 2, 0, ["b", "a"], ["z", "last"]]


def test_lengths_defaults_and_order_survive_a_restart():
    replica = Replica(Stores)
    replica.run(fill)
    replica.restart()
    assert replica.run(listed) == EXPECTED


def test_the_types_work_before_the_cluster_has_left_the_rules_of_0_1_13():
    replica = Replica(Stores)
    level, replica.machine.system_level = replica.machine.system_level, 3
    replica.machine.reset()
    replica.run(fill)
    replica.refuses(lambda app: (fill(app), throw(KeyError())), "KeyError")
    replica.refuses(lambda app: app.recent.append("text"), "Stores.recent")
    assert replica.look(lambda app: [app.recent, list(app.lru), app.credit["ann"]["usd"]]) == [
        [2, 3, 4],
        ["b", "a"],
        100,
    ]
    replica.machine.system_level = level
    asyncio.run(replica.machine.enter_level())
    assert replica.run(listed) == EXPECTED


def test_a_field_gives_an_attribute_its_first_value():
    assert Replica(Stores).look(lambda app: [app.plain, app.limit, len(app.tags), app.names]) == [[1], 7, 0, ["ann"]]


def test_a_default_or_maxlen_that_a_restart_would_lose_fails_the_command():
    replica = Replica(Stores)
    replica.refuses(
        lambda app: setattr(app.window, "hits", defaultdict(lambda: 5)), "default 5 would be restored with 0"
    )
    replica.refuses(lambda app: app.credit.update(ann=defaultdict(int)), "default 0 would be restored with 100")
    replica.refuses(lambda app: setattr(app, "plain", deque([1], 2)), "Stores.plain")


def test_a_query_cannot_change_a_deque_and_inserts_no_default():
    replica = Replica(Stores)
    with pytest.raises(ConfigError, match="changes in a command only"):
        replica.look(lambda app: app.recent.append(1))
    assert replica.look(lambda app: [len(app.by_user["ann"]), len(app.by_user)]) == [0, 0]


def test_a_deque_raises_what_a_plain_one_does():
    replica = Replica(Stores)
    replica.refuses(lambda app: app.recent.popleft(), "IndexError: pop from an empty deque")
    replica.run(fill)
    replica.refuses(lambda app: app.recent.insert(0, 1), "IndexError: deque already at its maximum size")
    replica.refuses(lambda app: app.recent.__delitem__(3), "IndexError: deque index out of range")
    replica.refuses(lambda app: app.recent.remove(9), "ValueError")
    replica.refuses(lambda app: [app.entries.append(each) for each in app.entries], "mutated during iteration")


def test_deques_that_differ_only_in_order_have_different_digests():
    replicas = Replica(Stores), Replica(Stores)
    for replica, items in zip(replicas, ([1, 2, 3], [2, 1, 3]), strict=True):
        replica.run(lambda app, items=items: app.recent.extend(items))
    assert replicas[0].machine.digest() != replicas[1].machine.digest()


def test_a_command_copies_and_checks_only_the_items_that_it_touches(monkeypatch):
    replica, sizes = Replica(Stores), []
    replica.run(lambda app: app.entries.extend(map(Entry, range(1000))))
    replica.run(lambda app: app.lru.update({str(each): each for each in range(1000)}))
    replica.run(lambda app: app.words.update(map(str, range(1000))))
    monkeypatch.setattr(copying, "encode", lambda value: sizes.append(len(body := datatypes.encode(value))) or body)
    replica.run(
        lambda app: (app.entries.append(app.entries.popleft()), app.lru.move_to_end("5"), app.words.update("a"))
    )
    replica.refuses(lambda app: throw(KeyError(app.entries.pop())), "KeyError")
    assert 0 < sum(sizes) < 50


@pytest.mark.slow
async def test_a_snapshot_splits_large_collections_at_any_depth(monkeypatch):
    monkeypatch.setattr(snapshot_frames, "FRAME_BYTES", 500)
    replica = Replica(Stores)
    replica.run(lambda app: app.by_user["ann"].extend(range(5000)))
    replica.run(lambda app: app.groups.update(a={"b": set(range(5000))}, c={}))
    assert max([len(chunk) async for chunk in replica.machine.snapshot()]) < 2000
    digest = replica.machine.digest()
    await asyncio.to_thread(replica.restart)
    assert replica.machine.digest() == digest


# --- pydantic ---------------------------------------------------------------------------------------------------------


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: Annotated[str, pydantic.Field(min_length=2, alias="Number")]


class Cash(pydantic.BaseModel, frozen=True):
    kind: Literal["cash"] = "cash"


class Gift(Card):
    note: str = "for you"


class Payment(pydantic.BaseModel, extra="allow", strict=True):
    id: UUID = pydantic.Field(default_factory=uuid4)
    amount: pydantic.PositiveInt
    by: Card | Cash = Cash()
    receipt: bytes = b""
    at: pydantic.AwareDatetime | None = None
    shop: pydantic.HttpUrl | None = None
    host: IPv4Address | None = None
    details: dict[str, pydantic.JsonValue] = {}
    refunds: list[Payment] = []


class Priced(pydantic.BaseModel):
    net: int = 0
    gross: int = 0
    _cache: int = 0

    @pydantic.model_validator(mode="after")
    def derive(self):
        self.gross = 2 * self.net
        return self


class Till(Scripted):
    payments: deque[Payment]
    card: Card | None
    priced: Priced
    numbers: pydantic.RootModel[list[int]] = pydantic.RootModel[list[int]]([1])

    @command
    def pay(self, payment: Payment) -> Payment:
        self.payments.append(payment)
        return payment

    @command
    def given(self, payment: Payment) -> list[str]:
        return sorted(payment.model_dump(exclude_unset=True))

    @query
    def find(self, like: Payment) -> deque[Payment]:
        return deque(each for each in self.payments if each == like)

    @query
    def echo(
        self, order: OrderedDict[int, bytes], words: Counter[str], places: defaultdict[PurePosixPath, deque[Entry]]
    ) -> tuple[OrderedDict[int, bytes], Counter[str], defaultdict[PurePosixPath, deque[Entry]]]:
        return order, words, places


PAYMENT = Payment(
    amount=5,
    by=Card(Number="42"),
    receipt=b"\xff",
    at=datetime(2030, 1, 1, tzinfo=UTC),
    shop="https://example.org/a",
    host=IPv4Address("127.0.0.1"),
    refunds=[Payment(amount=1)],
    details={"a": [1, {"b": None}]},
    colour="red",
)


@pytest.mark.slow
async def test_arguments_and_results_keep_their_types_on_a_node_and_over_http():
    order = OrderedDict({1: b"\xff", 2: b""})
    order.move_to_end(1)
    given = order, Counter("aab"), defaultdict(deque, {PurePosixPath("a/b"): deque([Entry(1)])})
    async with node(Till) as (raft, url), Client([url]) as client:
        for count, till in enumerate((Till(raft), Till(client)), 1):
            assert await till.pay(PAYMENT) == PAYMENT
            assert await till.find(PAYMENT) == deque([PAYMENT] * count)
            assert await till.find(PAYMENT).until() == deque([PAYMENT] * count)
            echoed = await till.echo(*given)
            assert echoed == given
            assert list(map(type, echoed)) == [OrderedDict, Counter, defaultdict]


def test_fields_that_the_caller_did_not_set_stay_unset():
    assert rehearse(Till).given(Payment(amount=1, receipt=b"")).result() == ["amount", "receipt"]


def test_an_argument_that_its_model_refuses_is_not_written():
    with pytest.raises(BadCommand, match=r"Payment\.amount: Input should be greater than 0"):
        rehearse(Till).pay(Payment.model_construct(amount=-1)).result()


def test_a_model_in_the_state_is_validated_and_loses_nothing():
    replica = Replica(Till)
    replica.run(lambda app: app.payments.append(PAYMENT.model_copy(deep=True)))
    replica.refuses(lambda app: setattr(app.payments[0], "amount", 0), "greater than 0")
    replica.refuses(lambda app: setattr(app, "card", Gift(Number="42")), "a Gift would be restored as a Card")
    replica.refuses(lambda app: setattr(app.priced, "gross", 5), r"Priced\.gross")
    replica.refuses(lambda app: setattr(app.priced, "_cache", 5), "Priced")
    digest = replica.machine.digest()
    replica.run(lambda app: setattr(app.payments[0], "colour", "blue"))
    assert replica.machine.digest() != digest
    replica.run(lambda app: (setattr(app.priced, "net", 2), app.numbers.root.append(2)))
    replica.restart()
    assert replica.look(lambda app: [app.payments[0].colour, app.priced.gross, app.numbers.root]) == ["blue", 4, [1, 2]]


def test_a_model_with_a_field_that_cannot_be_stored_is_refused():
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr

    with pytest.raises(ConfigError, match="msgspec does not know SecretStr"):

        class Logins(Replicated, run_on="all"):
            last: Login | None


@pytest.mark.slow
@pytest.mark.thorough
def test_raftkit_does_not_import_pydantic():
    program = "import sys, raftkit_core.recipes; sys.exit('pydantic' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


# --- releases ---------------------------------------------------------------------------------------------------------


def ledger(entry, **options):
    class Ledger(Replicated, name="ledger/1", run_on="all", **options):
        entries: deque[entry]

        @command
        def post(self, added: deque[entry]) -> int:
            self.entries += added
            return len(self.entries)

    return Ledger


def model(*fields):
    return pydantic.create_model("Line", **{name: tuple(rest) for name, *rest in fields})


def record(*fields):
    return dataclasses.make_dataclass("Line", fields)


@pytest.mark.slow
@pytest.mark.parametrize("make", [model, record])
def test_an_upgrade_sees_the_fields_of_the_items_of_a_deque(make):
    old, new = make(("amount", int, 0)), make(("amount", int, 0), ("note", str, "none"))

    def use(app):
        app.post(deque([old(amount=1)])).result()

    with pytest.raises(AssertionError, match=r"note is new.*\(Line, 'note'\)"):
        check_upgrade(ledger(old), ledger(new), use)
    newer = ledger(new, new_in={2: [(new, "note")]})
    check_upgrade(ledger(old), newer, use)
    codec = machine_type(ledger(old)).codec
    call = newer.__raftkit__.methods["post"].call
    codec.decode_request(machine_type(newer).codec.encode_command(call([deque([new(note="none")])], {})))
    with pytest.raises(BadCommand, match=r"does not know 'added\.0\.note'"):
        codec.decode_request(machine_type(newer).codec.encode_command(call([deque([new(note="new")])], {})))


def test_bytes_in_a_union_of_models_are_base64_in_json():
    class Text(pydantic.BaseModel):
        kind: Literal["text"] = "text"
        body: str

    class Blob(pydantic.BaseModel):
        kind: Literal["blob"] = "blob"
        body: bytes
        more: dict[bytes, list[tuple[str, bytes | None]]]

    class Mail(pydantic.BaseModel):
        parts: list[Text | Blob]

    parts = [Text(body="abcd"), Blob(body=b"\xff\x00", more={b"key": [("abcd", b"abcd")]})]
    for value, kind in ((parts, with_model_unions(list[Text | Blob])), (Mail(parts=parts), Mail)):
        data = msgspec.json.decode(msgspec.json.encode(datatypes.to_builtins(value)))
        assert datatypes.convert(data, kind) == value
