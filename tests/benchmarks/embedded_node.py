"""A program that embeds a node, and measures from inside it. Run it with :func:`embedded_nodes`."""

import asyncio
import gc
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftkit_core import Node, Raft, Replicated, ServerState, command, open_raft
from raftkit_core.errors import RaftError
from raftkit_core.types.kv import Get, Put

from .cluster import LIMIT_SECONDS, Program, addresses, answer_requests, running
from .measure import VALUE, closed_loop, percentile

FILL_BATCH = 1000
STEADY_RATE = 500


class Table(Replicated, run_on="all"):
    rows: dict[str, bytes]

    @command
    def put(self, key: str, value: bytes) -> None:
        self.rows[key] = value


class LeaderTable(Table, run_on="leader"):
    pass


CLASSES = {"Table": Table, "LeaderTable": LeaderTable}


def _key(number: int) -> str:
    return f"key{number:08d}"


class Measuring:
    """What the benchmark may ask of the program."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft

    async def is_leader(self) -> bool:
        return self._raft.metrics().value.state is ServerState.LEADER

    async def call(self, outstanding: int, seconds: float, servers: list[int]) -> dict[str, Any]:
        table = Table(self._raft)
        callers = [partial(table.put, _key(number), VALUE) for number in range(outstanding)]
        return msgspec.to_builtins(await closed_loop(callers, seconds, servers))

    async def read(self) -> None:
        """Returns when this node has applied every acknowledged write."""
        await self._raft.wait(LIMIT_SECONDS).any_leader()
        await self._raft.read(Get(_key(0)), timeout=LIMIT_SECONDS)

    async def fill(self, keys: int) -> None:
        for first in range(0, keys, FILL_BATCH):
            commands = [Put(_key(number), VALUE) for number in range(first, first + FILL_BATCH)]
            for result in await self._raft.write_many(commands, timeout=LIMIT_SECONDS):
                if isinstance(result, RaftError):
                    raise result

    async def write_steadily(self, seconds: float, snapshot: bool) -> dict[str, float]:
        """Latencies in ms of writes at an even pace: for ``seconds``, and until a snapshot is built if one is wanted.

        A write counts from when it was due, so a stall shows in every write that it delays.
        """
        latencies: list[float] = []

        async def write(due: float) -> None:
            await self._raft.write(Put(_key(0), VALUE), timeout=LIMIT_SECONDS)
            latencies.append((time.perf_counter() - due) * 1000)

        building = asyncio.create_task(self._build_snapshot() if snapshot else asyncio.sleep(0))
        began = due = time.perf_counter()
        async with asyncio.TaskGroup() as writes:
            while due < began + seconds or not building.done():
                await asyncio.sleep(due - time.perf_counter())
                while due <= time.perf_counter():
                    writes.create_task(write(due))
                    due += 1 / STEADY_RATE
        await building
        return {"p99": percentile(latencies, 0.99), "slowest": max(latencies)}

    async def _build_snapshot(self) -> None:
        """Returns when a snapshot is complete: this one, or one that the policy had begun."""
        before = self._raft.metrics().value.snapshot
        self._raft.trigger().snapshot()
        await self._raft.wait(LIMIT_SECONDS).metrics(lambda now: now.snapshot != before, "a new snapshot")


@asynccontextmanager
async def embedded_nodes(
    storage: str, machine: str, environment: dict[str, str] | None = None
) -> AsyncIterator[tuple[Program, ...]]:
    """Three programs with the default settings. ``machine`` is ``kv`` or a name in ``CLASSES``."""
    members = addresses()
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        common = {"members": members, "folder": folder, "storage": storage, "machine": machine}
        program = partial(Program, "embedded_node", environment, **common)
        async with running(*(program(node_id=name) for name in members)) as programs:
            yield programs


async def main(node_id: str, members: dict[str, str], folder: str, storage: str, machine: str) -> None:
    async with open_raft(
        node_id,
        storage=storage,
        network=members[node_id],
        state_machine=CLASSES.get(machine, machine),
        data_dir=Path(folder, node_id),
        initial_cluster={name: Node(url) for name, url in members.items()},
    ) as raft:
        gc.freeze()
        await answer_requests(Measuring(raft))


if __name__ == "__main__":
    import uvloop

    uvloop.run(main(**json.loads(sys.argv[1])))
