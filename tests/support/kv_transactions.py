"""What every ``kv/1`` machine must do with transactions, under a whole node."""

import hashlib
from pathlib import Path
from random import Random

import pytest

from raftkit_core import Node, open_raft
from raftkit_core.errors import PreconditionFailed
from raftkit_core.kv.format import encode_state
from raftkit_core.types.keys import KeyRecord
from raftkit_core.types.kv import CompareAndSet, Delete, KvCommand, KvEvent, Put, Transaction, WriteResult
from raftkit_core.types.operations import OpenSession
from raftkit_core.types.session import SessionSerial


class Model:
    """Keys and events, computed without the rules of the machines."""

    def __init__(self) -> None:
        self.cells: dict[str, KeyRecord] = {}
        self.events: list[tuple[str, bytes | None, int]] = []

    def holds(self, command: KvCommand) -> bool:
        held = self.cells.get(command.key)
        value, revision = (held.value, held.revision) if held else (None, 0)
        if isinstance(command, CompareAndSet):
            return command.expected == value
        return command.if_revision in (None, revision)

    def apply(self, command: KvCommand, index: int) -> WriteResult:
        held = self.cells.pop(command.key, None)
        before, created, version = (held.revision, held.create_revision, held.version) if held else (0, index, 0)
        value = None if isinstance(command, Delete) else command.value
        if value is not None:
            self.cells[command.key] = KeyRecord(command.key, value, index, created, version + 1)
        is_changed = value is not None or before > 0
        self.events += [(command.key, value, index)] * is_changed
        return WriteResult(index, before, is_changed)

    def digest(self) -> str:
        return hashlib.sha256(b"".join(encode_state(self.cells[key] for key in sorted(self.cells)))).hexdigest()


def random_transaction(chance: Random) -> Transaction:
    def command(key: str) -> KvCommand:
        value = chance.choice((b"", b"1"))
        expected = chance.choice((None, b"", b"1"))
        return chance.choice([Put(key, value), Delete(key), Put(key, value, 0), CompareAndSet(key, expected, value)])

    return Transaction([command(key) for key in chance.sample("abcdeü", chance.randint(1, 4))])


async def check_transactions(machine: str, folder: Path) -> None:
    """Results, events and the digest are those of a model; a restart keeps them, and what a session remembers."""
    chance, model, session, first = Random(1), Model(), None, None
    largest = [Put(f"k{number}", b"v", 0) for number in range(128)]
    members = {"n1": Node("memory:transactions/n1")}
    for _ in range(2):
        async with open_raft(
            "n1",
            storage="sqlite:raft.db",
            state_machine=machine,
            network="memory:transactions",
            data_dir=folder,
            initial_cluster=members,
        ) as raft:
            await raft.wait(30).any_leader()
            session = session or (await raft.call(OpenSession(600_000))).session
            results = await raft.kv_transaction(largest, session=SessionSerial(session, 1), timeout=30)
            first = first or [model.apply(command, results[0].revision) for command in largest]
            assert results == first
            with pytest.raises(PreconditionFailed, match="command 2 of 2: key 'k0' is at revision"):
                await raft.kv_transaction([Delete("k1"), largest[0]], session=SessionSerial(session, 2), timeout=30)
            watch = raft.watch()
            model.events.clear()
            transactions = [random_transaction(chance) for _ in range(200)]
            for transaction, done in zip(transactions, await raft.write_many(transactions, timeout=30), strict=True):
                if all(map(model.holds, transaction.commands)):
                    assert done.data == tuple(model.apply(each, done.log_id.index) for each in transaction.commands)
                else:
                    assert isinstance(done, PreconditionFailed)
            assert len(model.events) > 64
            events: list[KvEvent] = [await anext(watch) for _ in model.events]
            assert [(event.key, event.value, event.revision) for event in events] == model.events
            assert (await raft.status(digest=True)).digest == model.digest()
