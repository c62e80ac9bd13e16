"""``python kv_store_steps.py URL FOLDER STEP [NUMBER]``: one step in the life of a durable key-value machine.

Any release can run the steps ``fill`` and ``read``. They print the applied index and the digest. The steps ``apply``
and ``restore`` take the store to level 3, and kill the process at the NUMBER-th new place that the adapter's code
reaches. If there are fewer places, they print ``done`` first.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import threading
from pathlib import Path
from typing import Any

from raftkit_core.clock import SystemClock
from raftkit_core.plugins import load_plugins
from raftkit_core.state_machine.interface import AppliedEntry
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import Put
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import LeaderId

FILLED = [Put(f"k{number % 200:03}", b"%d" % number) for number in range(300)]


class Batch:
    """An ``ApplyBatch``. That of the conformance kit needs pytest, which the releases' environments lack."""

    membership = None

    def __init__(self, start: int, commands: list[Any]) -> None:
        self.entries = [AppliedEntry(LogId(LeaderId(1, "n1"), at), 0, each) for at, each in enumerate(commands, start)]
        self.last_log_id = self.entries[-1].log_id

    def seal(self, results: Any) -> list[Any]:
        return []


def level_3_batch() -> Batch:
    from raftkit_core.types.keys import DeleteRange, Grant, KeyRange, PutRecord

    lease = len(FILLED) + 1
    return Batch(lease, [Grant(5000), PutRecord("k001", b"", lease), Put("k002", b""), DeleteRange(KeyRange(b"k19"))])


def in_memory(*, has_risen: bool) -> Any:
    """Return a memory machine with the state before or after the step to level 3."""
    machine = load_plugins().state_machine("kv", AdapterContext("n1", clock=SystemClock()))
    machine.apply(Batch(1, FILLED))
    if has_risen:
        machine.cluster_level = 3
        machine.apply(level_3_batch())
    return machine


class Killer:
    """A profile function that counts the lines of the adapters at which a function returns or suspends."""

    def __init__(self) -> None:
        self.limit: int | None = None
        self._seen: set[Any] = set()

    def __call__(self, frame: Any, event: str, _: Any) -> None:
        package = frame.f_globals.get("__package__")
        if self.limit is not None and event == "return" and package in ("raftkit_sqlite", "raftkit_redis"):
            self._seen.add((frame.f_code, frame.f_lineno))
            if len(self._seen) >= self.limit:
                os.kill(os.getpid(), signal.SIGKILL)


async def main(url: str, folder: str, step: str, number: str = "0") -> None:
    killer = Killer()
    gc.disable()  # before Python 3.11.3, a collection beside a profiler can crash
    threading.setprofile(killer)
    context = AdapterContext("n1", clock=SystemClock(), data_dir=Path(folder))
    machine = load_plugins().state_machine(url, context)
    await machine.open(context)
    if step in ("apply", "restore"):
        batch, chunks = level_3_batch(), in_memory(has_risen=True).snapshot()
        killer.limit = int(number)
        sys.setprofile(killer)
        if step == "apply":
            machine.cluster_level = 3
            await machine.apply(batch)
        else:
            await machine.restore_all(SnapshotMeta(batch.last_log_id, StoredMembership(), "aa", time_ms=0), chunks, {})
        print("done", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    if step == "fill":
        await machine.apply(Batch(1, FILLED))
    print((await machine.applied_state()).applied.index, await machine.digest())
    await machine.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
