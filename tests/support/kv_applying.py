"""Applies commands to a memory machine and its watch buffer, without a node."""

from collections.abc import AsyncIterator, Sequence
from types import SimpleNamespace
from typing import Any

from raftkit_core.kv.apply import apply_commands
from raftkit_core.kv.codec import KvCodec
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.kv.store import run_now
from raftkit_core.kv.watch import ChangeRing
from raftkit_core.state_machine.interface import AppliedEntries
from raftkit_core.types.entry import NORMAL, Entries, Entry, encode_body, entries_of, envelope_head
from raftkit_core.types.keys import PutRecord
from raftkit_core.types.kv import KV_MACHINE, Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId

CODEC = KvCodec()
LEADER = LeaderId(1, "n1")
MIB = 1024 * 1024


def payload(command: Any) -> bytes:
    return envelope_head(KV_MACHINE) + encode_body(CODEC.encode_command(command))


def log_of(first: int, commands: Sequence[Any]) -> Entries:
    return entries_of([Entry(LogId(LEADER, at), NORMAL, 0, payload(each)) for at, each in enumerate(commands, first)])


class Applying:
    """A memory machine with a watch buffer, fed as a node would."""

    def __init__(self, level: int = 3) -> None:
        self.machine, self.ring, self.index = KvStateMachine(), ChangeRing(), 0
        self.machine.cluster_level = level

    def __call__(self, *commands: Any) -> list[Any]:
        log = log_of(self.index + 1, commands)
        self.index += len(commands)
        results = self.machine.apply(SimpleNamespace(entries=AppliedEntries(log, list(commands))))
        self.ring.feed(log, log, results)
        return list(results)

    def fill(self, count: int, value: bytes = b"", lease: int = 0) -> None:
        """Store the keys k00000, k00001 and so on, without watch events."""
        commands = [PutRecord(f"k{n:05}", value, lease) if lease else Put(f"k{n:05}", value) for n in range(count)]
        state = self.machine._contents
        state.store(run_now(apply_commands(state, range(self.index + 1, self.index + 1 + count), commands, 3)))
        self.index += count

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        await self.machine.restore(SimpleNamespace(last_log_id=LogId(LEADER, self.index)), chunks)


def outcome(result: Any) -> Any:
    return type(result) if isinstance(result, Exception) else result
