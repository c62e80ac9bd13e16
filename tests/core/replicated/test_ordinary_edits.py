"""Ordinary edits of a booking ledger on one node: each starts after an orderly stop, and can be taken back."""

import asyncio
import importlib
import shutil
import sys
from contextlib import asynccontextmanager

import pytest

from raftkit_core import open_raft
from raftkit_core.errors import IdentityError, LevelMismatch

pytestmark = pytest.mark.slow

LEDGER = '''
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum

from pydantic import BaseModel
from ledger_rules import fee

from raftkit_core import Replicated, command, query
from raftkit_core.recipes import ExpiringDict, WorkQueue

HOLD_SECONDS = 900

class SeatTaken(Exception):
    pass

class Status(Enum):
    HELD = "held"
    PAID = "paid"

class Guest(BaseModel):
    name: str

@dataclass
class Booking:
    guest: Guest
    cents: int
    remark: str
    status: Status = Status.HELD

class Ledger(Replicated, run_on="all"):
    """Seats and what was paid for them."""

    bookings: dict[str, Booking]
    income: int
    mails: WorkQueue[str]

    @command
    def book(self, seat: str, guest: Guest, cents: int) -> int:
        if seat in self.bookings:
            raise SeatTaken(seat)
        self.bookings[seat] = Booking(guest, cents, "by the window")
        self.after(seconds=HOLD_SECONDS, key=seat).release(seat)
        return self.mails.put(f"Dear {guest.name}, we hold {seat}").result()

    @command
    def pay(self, paid_seat: str) -> bool:
        booking = self.bookings[paid_seat]
        booking.status = Status.PAID
        self.income += booking.cents - fee(booking.cents)
        return self.cancel_timer(paid_seat)

    @command
    def release(self, seat: str) -> None:
        del self.bookings[seat]

    @command
    def close_books(self) -> None:
        self.income = 0

    @query
    def report(self) -> tuple[list[str], float, int]:
        lines = [f"{seat} {each.guest.name} {each.status.value}" for seat, each in self.bookings.items()]
        return lines, self.income, self.mails.counts().result().ready
'''
RULES = "def fee(cents):\n    return cents // 100\n"
QUEUE, REPORT, STATUS = "    mails: WorkQueue[str]\n", "    @query\n", "    status: Status = Status.HELD\n"
RELEASE = "    @command\n    def release(self, seat: str) -> None:\n        del self.bookings[seat]\n"


def attribute(line):
    return {QUEUE: f"{QUEUE}    {line}\n"}


EDITS = {
    "docstring": {"what was paid for them": "their payments"},
    "new query": {REPORT: f"{REPORT}    def count(self) -> int:\n        return len(self.bookings)\n\n{REPORT}"},
    "renamed dataclass": {"Booking": "Reservation"},
    "renamed exception": {"SeatTaken": "Occupied"},
    "reordered attributes": {"    income: int\n": "", QUEUE: f"{QUEUE}    income: int\n"},
    "new command": {REPORT: f"    @command\n    def clear(self) -> None:\n        self.bookings.clear()\n\n{REPORT}"},
    "new dict": attribute("notes: dict[str, str]"),
    "new queue": attribute("refunds: WorkQueue[int]"),
    "new cache": attribute("offers: ExpiringDict[str, int]"),
    "new dataclass field": {STATUS: f"{STATUS}    rank: int = 0\n"},
    "new dataclass field with a factory": {STATUS: f"{STATUS}    tags: list[str] = field(default_factory=list)\n"},
    "new model field": {"    name: str\n": '    name: str\n    language: str = "en"\n'},
    "new enum member": {'    PAID = "paid"\n': '    PAID = "paid"\n    REFUNDED = "refunded"\n'},
    "new parameter": {"guest: Guest, cents: int)": "guest: Guest, cents: int, is_child: bool = False)"},
    "text of a mail": {"Dear ": "Hello "},
    "constant": {"= 900": "= 600"},
    "counted payments": attribute("payments: int") | {"Status.PAID\n": "Status.PAID\n        self.payments += 1\n"},
    "new attribute with a list": attribute('rows: list[str] = ["A", "B"]'),
    "new attribute with a Decimal": attribute('tax: Decimal = Decimal("0.19")'),
    "renamed parameter": {"paid_seat": "seat"},
    "result type": {"-> bool:": "-> str:", "self.cancel_timer(paid_seat)": "str(self.cancel_timer(paid_seat))"},
    "removed command": {"    @command\n    def close_books(self) -> None:\n        self.income = 0\n": ""},
    "int to float": {"income: int": "income: float"},
    "optional text": {"remark: str": "remark: str | None"},
    "helper in another module": {"// 100": "// 10"},
}
RENAMINGS = {
    "renamed class": {"class Ledger(Replicated": "class Books(Replicated"},
    "added name": {"class Ledger(Replicated": 'class Ledger(Replicated, name="ledger/1"'},
}
CONTRADICTIONS = {
    "stored text to int": {"remark: str": "remark: int"},
    "stored enum member removed": {'    PAID = "paid"\n': ""},
    "command of a pending timer removed": {RELEASE: ""},
}
BOOKED = ["1A ann paid", "1B bob held"]


@asynccontextmanager
async def running(folder, edit):
    """Run the ledger with ``edit``, as a new process would import it. Yields the object and its module."""
    sources = {"ledger": LEDGER, "ledger_rules": RULES}
    for old, new in edit.items():
        assert any(old in source for source in sources.values())
        sources = {name: source.replace(old, new) for name, source in sources.items()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "dont_write_bytecode", True)
        for name, source in sources.items():
            (folder / f"{name}.py").write_text(source)
            patch.delitem(sys.modules, name, raising=False)  # other tests have modules of these names
        patch.syspath_prepend(folder)
        try:
            module = importlib.import_module("ledger")
            kind = getattr(module, "Books", None) or module.Ledger
            options = {"storage": "sqlite:raft.db", "network": "memory:ledger", "data_dir": folder / "n1"}
            async with open_raft("n1", state_machine=kind, **options) as raft:
                if raft.is_pristine:
                    await raft.initialize(["n1"])
                yield kind(raft), module
        finally:
            for name in sources:
                sys.modules.pop(name, None)


@pytest.fixture(scope="module")
def first_run(tmp_path_factory):
    async def run():
        async with running(folder, {}) as (ledger, module):
            await ledger.book("1A", module.Guest(name="ann"), 1000)
            await ledger.book("1B", module.Guest(name="bob"), 2000)
            await ledger.pay("1A")
            with pytest.raises(module.SeatTaken):
                await ledger.book("1A", module.Guest(name="eve"), 1)

    folder = tmp_path_factory.mktemp("ledger")
    asyncio.run(run())
    return folder


@pytest.fixture
def folder(first_run, tmp_path):
    """The data of a ledger with two bookings, two mails and a pending timer."""
    shutil.copytree(first_run / "n1", tmp_path / "n1")
    return tmp_path


@pytest.mark.parametrize("name", EDITS)
@pytest.mark.thorough(unless="^text of a mail$")
async def test_an_edit_starts_keeps_the_past_and_can_be_taken_back(folder, name):
    async with running(folder, EDITS[name]) as (ledger, module):
        assert await ledger.report() == (BOOKED, 990, 2)
        await ledger.book("1C", module.Guest(name="cat"), 500)
    async with running(folder, {}) as (ledger, _):
        assert await ledger.pay("1C") is True
        assert await ledger.report() == ([*BOOKED, "1C cat paid"], 1485, 3)


@pytest.mark.parametrize("name", RENAMINGS)
@pytest.mark.thorough(unless="added name")
async def test_another_name_is_refused_with_the_line_that_keeps_the_old_one(folder, name):
    with pytest.raises(IdentityError) as refused:
        async with running(folder, RENAMINGS[name]):
            pass
    line = refused.value.hint.partition("write ")[2].partition(";")[0]
    async with running(folder, {"class Ledger(Replicated": line.removesuffix(")")}) as (ledger, _):
        assert await ledger.report() == (BOOKED, 990, 2)


@pytest.mark.parametrize("name", CONTRADICTIONS)
@pytest.mark.thorough(unless="stored text to int")
async def test_an_edit_that_stored_data_contradicts_is_refused_and_loses_nothing(folder, name):
    with pytest.raises(LevelMismatch):
        async with running(folder, CONTRADICTIONS[name]):
            pass
    async with running(folder, {}) as (ledger, _):
        assert await ledger.report() == (BOOKED, 990, 2)
