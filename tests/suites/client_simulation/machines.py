"""The two state machines that plans use."""

import asyncio
import time
from dataclasses import dataclass, field

from raftkit_core import Replicated, command, query
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.recipes import ExpiringDict, WorkQueue


class HangingKv(KvStateMachine):
    """The key-value machine. While ``is_working`` is cleared it answers nothing, like one whose database hangs."""

    new_in = KvStateMachine.new_in

    def __init__(self):
        super().__init__()
        self.is_working = asyncio.Event()
        self.is_working.set()

    def apply(self, batch):
        return super().apply(batch) if self.is_working.is_set() else self._later(super().apply, batch)

    def query_in_steps(self, query):
        return super().query_in_steps(query) if self.is_working.is_set() else self._later(self.query, query)

    async def _later(self, method, argument):
        await self.is_working.wait()
        return method(argument)


@dataclass
class Label:
    """An argument that decodes differently in each attempt of a call that leaves out ``made``."""

    tags: set[str]
    made: float = field(default_factory=lambda: time.time())  # the simulation replaces that function


LABEL = {"tags": ["new", "small", "red"]}


class Workshop(Replicated, name="workshop/1", run_on="all"):
    """A ledger that counts how often each entry was written, timers, and both recipes."""

    entries: dict[str, int]
    total: int = 0
    rung: dict[str, int]
    claims: ExpiringDict[str, str]
    jobs: WorkQueue[str]

    @command
    def append(self, entry: str, label: Label | None = None) -> int:
        self.entries[entry] = self.entries.get(entry, 0) + 1
        self.total += 1
        return self.total

    @query
    def length(self) -> int:
        return self.total

    @query
    def ledger(self, prefix: str) -> dict[str, int]:
        return {entry: count for entry, count in self.entries.items() if entry.startswith(prefix)}

    @command
    def stamp(self) -> int:
        return self.time_ms

    @query
    def has_passed(self, time_ms: int) -> bool:
        return self.time_ms >= time_ms

    @command
    def set_alarm(self, name: str, ms: int, padding: bytes = b"") -> int:
        self.after(ms=ms, key=name).ring(name, padding)
        return self.time_ms

    @command
    def cancel_alarm(self, name: str) -> bool:
        return self.cancel_timer(name)

    @command
    def ring(self, name: str, padding: bytes) -> None:
        self.rung[name] = self.rung.get(name, 0) + 1

    @query
    def rings(self, name: str) -> int:
        return self.rung.get(name, 0)
