"""The built-in state machines, and users' machines on the base classes, keep the state machine contract."""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from raftkit_core import Replicated, command
from raftkit_core.errors import CommandRejected
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.replicated.machine import machine_type
from raftkit_core.state_machine.interface import ApplyBatch, NoneRefused, RaftStateMachine
from raftkit_core.state_machine.simple import SimpleStateMachine
from raftkit_core.testing.conformance.machine_case import Opener, apply, batch_of
from raftkit_core.testing.conformance.state_machine import StateMachineConformance
from raftkit_core.testing.run_kit import run_kit
from raftkit_core.types.kv import Put
from raftkit_sqlite import SqliteKvStateMachine


class Transfer(msgspec.Struct, frozen=True, tag="transfer"):
    giver: str
    taker: str
    amount: int


class Bank(SimpleStateMachine):
    """Accounts that may not go below -100."""

    name = "bank/1"
    command_type = Transfer
    result_type = int
    state_type = dict[str, int]

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    def apply(self, command: Transfer) -> int:
        left = self.accounts.get(command.giver, 0) - command.amount
        if left < -100:
            raise CommandRejected(f"{command.giver} has {left + command.amount}")
        self.accounts[command.giver] = left
        self.accounts[command.taker] = self.accounts.get(command.taker, 0) + command.amount
        return left

    def get_state(self) -> dict[str, int]:
        return self.accounts

    def set_state(self, state: dict[str, int]) -> None:
        self.accounts = state


@pytest.mark.slow
class TestKv(StateMachineConformance):
    url = "kv"

    def relatives(self) -> Sequence[Opener]:
        return [lambda: SqliteKvStateMachine(self.folder / "relative.db")]


class TestSimpleStateMachine(StateMachineConformance):
    def opener(self) -> Opener:
        return Bank

    def commands(self, count: int) -> list[Any]:
        return [Transfer(f"a{number % 7}", f"a{number % 41}", number % 13 + 1) for number in range(count)]

    def refusal(self) -> tuple[Sequence[Any], Any]:
        return [Transfer("a", "b", 90)], Transfer("a", "b", 20)


class Ledger(Replicated, name="ledger/1", run_on="all"):
    """Like ``Bank``, but a replicated object that changes its state in place."""

    accounts: dict[str, list[int]]

    @command
    def transfer(self, giver: str, taker: str, amount: int) -> int:
        self.accounts.setdefault(taker, []).append(amount)
        account = self.accounts.setdefault(giver, [])
        account.append(-amount)
        if sum(account) < -100:
            raise ValueError(f"{giver} owes too much")
        return sum(account)


@pytest.mark.slow
class TestReplicatedClass(StateMachineConformance):
    def opener(self) -> Opener:
        return machine_type(Ledger)

    def commands(self, count: int) -> list[Any]:
        transfer = Ledger.__raftkit__.methods["transfer"]
        return [transfer.call((f"a{number % 701}", f"a{number % 41}", number % 13 + 1), {}) for number in range(count)]

    def refusal(self) -> tuple[Sequence[Any], Any]:
        transfer = Ledger.__raftkit__.methods["transfer"]
        return [transfer.call(("a", "b", 90), {})], transfer.call(("a", "b", 20), {})


@pytest.mark.slow
class TestSqliteKv(StateMachineConformance):
    url = "sqlite-kv:kv.db"
    python_files = True

    async def store_exists(self, opener: Opener) -> bool:
        return any(self.folder.iterdir())

    def relatives(self) -> Sequence[Opener]:
        return [KvStateMachine]

    async def make_next_write_fail(self, machine: RaftStateMachine) -> None:
        assert isinstance(machine, SqliteKvStateMachine)
        _, database = machine._opened()
        await database.run(lambda connection: connection.execute("PRAGMA max_page_count=1").fetchall())

    async def test_an_open_that_is_cancelled_twice_leaves_no_lock(self) -> None:
        opener = self.opener()
        machine = opener()
        opening = asyncio.ensure_future(machine.open(self.context()))
        for _ in range(2):
            await asyncio.sleep(0)
            opening.cancel()
        await asyncio.wait([opening])
        await machine.close()
        async with self.opened(opener):
            pass


class _Promised(list[Any], NoneRefused[Any]):
    """A list of results marked as containing no refusal, whether or not that is true."""


async def test_the_kit_rejects_a_refusal_in_results_that_claim_to_contain_none() -> None:
    class Careless(KvStateMachine):
        def apply(self, batch: ApplyBatch) -> Sequence[Any]:
            return _Promised(super().apply(batch))

    await apply(Careless(), batch_of(1, [Put("a", b"1")]))
    with pytest.raises(AssertionError, match="M2"):
        await apply(Careless(), batch_of(1, [Put("a", b"1", if_revision=7)]))


class Sharing(KvStateMachine):
    """Returns one list for all commands, as a machine does that returns a record of its state."""

    def apply(self, batch: ApplyBatch) -> Sequence[Any]:
        shared = vars(self).setdefault("shared", [])
        shared += [result for result in super().apply(batch) if not isinstance(result, Exception)]
        return [shared] * len(batch.entries)


class Merging(Bank):
    def set_state(self, state: dict[str, int]) -> None:
        self.accounts.update(state)


@pytest.mark.parametrize(
    ("kit", "machine", "case"),
    [
        (StateMachineConformance, Sharing, "m2_later_commands_do_not_change_a_result"),
        (TestSimpleStateMachine, Merging, "m4_a_restore_leaves_nothing"),
    ],
)
def test_the_kit_finds_a_shared_result_and_a_restore_that_merges(kit: type, machine: type, case: str) -> None:
    [result] = run_kit(type("Kit", (kit,), {"opener": lambda self: machine}), only=lambda name: case in name)
    assert result.outcome == "failed"
    assert machine is Merging or "is a part of the state" in result.text
