"""No mistake in the definition of a ``SimpleStateMachine``, and no edit of its commands, loses a logged write."""

import json
import typing
from contextlib import suppress
from typing import Any

import msgspec
import pytest
from in_folders import FAST, InFolders
from waiting import eventually

from raftkit_core.errors import BadCommand, LevelMismatch
from raftkit_core.state_machine.interface import MsgspecCodec
from raftkit_core.state_machine.simple import SimpleStateMachine


class Deposit(msgspec.Struct):
    amount: int


class WithDefault(Deposit):
    currency: str = "EUR"


class WithField(Deposit):
    currency: str


class WithCheck(Deposit):
    def __post_init__(self):
        if self.amount < 10:
            raise ValueError("the minimum is 10")


class Ledger(SimpleStateMachine):
    state_type = Any
    name = "ledger/1"
    command_type = Deposit
    balance = 0

    def apply(self, command):
        self.balance += command.amount

    def get_state(self):
        return self.balance

    def set_state(self, state):
        self.balance = state


class JsonCodec:
    def encode_command(self, command):
        return msgspec.json.encode(command)

    def decode_command(self, body):
        if (command := Deposit(**json.loads(body))).amount <= 0:
            raise BadCommand("the amount must be positive")
        return command

    encode_result = encode_command
    decode_result = staticmethod(json.loads)


class JsonLedger(Ledger):
    codec = JsonCodec()


def ledger_of(command_type):
    return type("Edited", (Ledger,), {"command_type": command_type})


async def run(folder, machine, *amounts, snapshot=False):
    """Start the node with ``machine``, write, and return the balance."""
    async with InFolders(folder, 1, settings=FAST, state_machine=machine) as cluster:
        is_new = not cluster.folder("n1").exists()
        await cluster.start_all()
        raft = await (cluster.initialize() if is_new else cluster.leader())
        for amount in amounts:
            with suppress(BadCommand):
                await raft.write(Deposit(amount))
        await raft.ensure_linearizable()
        await eventually(lambda: raft._levels.are_stored)
        if snapshot:
            await cluster.snapshot(raft)
        return raft.machine.balance


@pytest.mark.slow
@pytest.mark.parametrize("command_type", [WithField, WithCheck])
async def test_code_that_cannot_read_a_logged_command_is_refused_and_the_hint_works(tmp_path, command_type):
    assert await run(tmp_path, Ledger, 5, 45) == 50
    for _ in range(2):
        with pytest.raises(LevelMismatch, match=r"cannot read entry \d+ of the log") as refusal:
            await run(tmp_path, ledger_of(command_type))
    assert "raftkit snapshot create" in refusal.value.hint
    assert await run(tmp_path, Ledger, snapshot=True) == 50
    assert await run(tmp_path, ledger_of(command_type)) == 50


@pytest.mark.slow
async def test_a_new_field_is_refused_without_receipts_too(tmp_path):
    await run(tmp_path, Ledger, 5)
    (tmp_path / "n1/receipts").unlink()
    with pytest.raises(LevelMismatch, match="currency"):
        await run(tmp_path, ledger_of(WithField))


@pytest.mark.slow
@pytest.mark.parametrize("command_type", [WithDefault, WithCheck])
async def test_an_edit_that_reads_all_logged_commands_starts(tmp_path, command_type):
    await run(tmp_path, Ledger, 10, 40)
    assert await run(tmp_path, ledger_of(command_type)) == 50


@pytest.mark.slow
async def test_a_command_that_was_always_unreadable_stops_no_start(tmp_path):
    for total in (10, 20, 30):
        assert await run(tmp_path, JsonLedger, 5, -1, 5) == total


def test_a_subclass_must_say_which_codec_it_has_if_a_base_has_its_own():
    class Mixin:
        codec = JsonCodec()

    for bases in [(JsonLedger,), (Mixin, Ledger), (Ledger, Mixin)]:
        with pytest.raises(TypeError, match="has a codec of its own, so Audited must name one too"):
            type("Audited", bases, {})


@pytest.mark.parametrize("body", [{}, {"command_type": WithDefault}])
def test_both_lines_of_that_error_work(body):
    with pytest.raises(TypeError) as refusal:
        type("Audited", (JsonLedger,), body)
    names = {"JsonLedger": JsonLedger, "MsgspecCodec": MsgspecCodec, "typing": typing, **body}
    lines = str(refusal.value).split("`")[1::2]
    inherited, default = (eval(line.removeprefix("codec = "), names) for line in lines)  # noqa: S307
    assert type("Audited", (JsonLedger,), body | {"codec": inherited}).codec is JsonLedger.codec
    assert default.command_type is body.get("command_type", Deposit)
    middle = type("Audited", (JsonLedger,), body | {"codec": default})
    assert type("Leaf", (middle,), {"command_type": WithField}).codec.command_type is WithField


@pytest.mark.parametrize("method", ["apply", "set_state"])
def test_a_method_that_would_never_be_awaited_is_refused(method):
    async def function(self, argument): ...

    for bases, body in [((Ledger,), {method: function}), ((type("Mixin", (), {method: function}), Ledger), {})]:
        with pytest.raises(TypeError, match="never awaits it"):
            type("Async", bases, body)


def test_a_query_may_be_async():
    async def query(self, query): ...

    assert type("Async", (Ledger,), {"query": query}).query is query
