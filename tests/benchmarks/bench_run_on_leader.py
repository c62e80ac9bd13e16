"""What ``run_on="leader"`` costs, among three durable processes.

``uv run --directory tests python -m benchmarks.bench_run_on_leader rates`` compares a dict write with that of the same
class without the option. Targets: 0.7 times its rate with 256 callers, and 0.9 times with one.

``… large [ATTRIBUTE …]`` fills an attribute with a million items, restarts a follower, hands the leadership to it, and
measures it until its first command is applied. Targets: no step of the event loop above 100 ms, and at most 30 % more
memory. It then deletes 100,000 keys in one command. Steps are in CPU time of all threads, so that a command's thread
counts and other processes do not.
"""

import argparse
import asyncio
import ctypes
import json
import os
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

from raftkit_core import Node, Raft, Replicated, command, open_raft, query

from .cluster import LIMIT_SECONDS, Program, addresses, answer_requests, leader_of, running
from .embedded_node import LeaderTable, Measuring, Table
from .measure import FULL, SMOKE, Pace, Sample, resident_mib, with_checkpoints

FILL_BATCH = 2500


@dataclass
class Order:
    item: str
    count: int


class Large(Replicated, run_on="leader"):
    texts: dict[str, int]
    numbers: dict[int, int]
    flags: dict[int, int]
    """The worst shape: the values need no memory, so the table is more than half of the dict."""
    nested: dict[str, dict[int, int]]
    records: dict[int, Order]
    groups: dict[int, set[int]]
    members: set[int]
    queue: deque[int]
    row: list[int]

    @command
    def fill(self, name: str, start: int, stop: int) -> None:
        numbers = range(start, stop)
        match name:
            case "texts":
                self.texts.update({f"key{each:08d}": 1 for each in numbers})
            case "numbers":
                self.numbers.update({each: each for each in numbers})
            case "flags":
                self.flags.update(dict.fromkeys(numbers, 1))
            case "nested":
                self.nested.setdefault("inner", {}).update(dict.fromkeys(numbers, 1))
            case "records":
                self.records.update({each: Order("bolt", 1) for each in numbers})
            case "groups":
                for each in numbers:
                    self.groups.setdefault(each // 5, set()).add(each)
            case "members":
                self.members.update(numbers)
            case "queue":
                self.queue.extend(numbers)
            case "row":
                self.row.extend(numbers)

    @command
    def delete(self, count: int) -> None:
        for key in list(islice(self.texts, count)):
            del self.texts[key]

    @query
    def size(self) -> int:
        return len(self.texts)


class MeasuringSteps(Measuring):
    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self._large = partial(Large, raft, timeout=LIMIT_SECONDS)

    async def fill_attribute(self, name: str, start: int, stop: int) -> None:
        batch = stop // 4 if name == "row" else FILL_BATCH  # each command logs the whole list
        for first in range(start, stop, batch):
            await self._large().fill(name, first, min(first + batch, stop))

    async def delete(self, count: int) -> None:
        await self._large().delete(count)

    async def hand_over(self, node_id: str) -> None:
        await self._raft.transfer_leader(node_id)

    async def settle(self) -> None:
        """Catch up, and finish a snapshot, so that the policy starts none during the measurement."""
        await self._large().size()
        applied = self._raft.metrics().value.last_applied
        self._raft.trigger().snapshot()
        await self._raft.wait(LIMIT_SECONDS).metrics(lambda now: now.snapshot and now.snapshot >= applied, "a snapshot")

    async def begin(self) -> None:
        ctypes.CDLL(None).malloc_trim(0)  # or the copy would hide in memory that the filling has freed
        self._longest, self._term, self._mib = 0.0, self._raft.metrics().value.current_term, resident_mib([os.getpid()])
        self._timing = asyncio.create_task(self._time_steps())

    async def _time_steps(self) -> None:
        while True:
            began = time.process_time()
            await asyncio.sleep(0.001)
            self._longest = max(self._longest, time.process_time() - began)

    async def end(self) -> dict[str, float]:
        await self._large().size()
        self._timing.cancel()
        elections = self._raft.metrics().value.current_term - self._term
        return {"ms": self._longest * 1000, "from": self._mib, "to": resident_mib([os.getpid()]), "terms": elections}


@asynccontextmanager
async def nodes(machine: type[Replicated]) -> AsyncIterator[tuple[Program, ...]]:
    members = addresses()
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        common = {"members": members, "folder": folder, "machine": machine.__name__}
        async with running(*(Program("bench_run_on_leader", node_id=name, **common) for name in members)) as programs:
            yield programs


async def node(node_id: str, members: dict[str, str], folder: str, machine: str) -> None:
    async with open_raft(
        node_id,
        storage="sqlite:raft.db",
        network=members[node_id],
        state_machine=globals()[machine],
        data_dir=Path(folder, node_id),
        initial_cluster={name: Node(url) for name, url in members.items()},
    ) as raft:
        await answer_requests(MeasuringSteps(raft))


async def rates(pace: Pace) -> None:
    async def call(programs: tuple[Program, ...], outstanding: int, seconds: float) -> Sample:
        servers, leader = [each.process.pid for each in programs], await leader_of(programs)
        return Sample(**await leader.ask("call", outstanding=outstanding, seconds=seconds, servers=servers))

    async with nodes(Table) as on_all, nodes(LeaderTable) as on_leader:
        for outstanding, target in ((256, 0.7), (1, 0.9)):
            clusters = {"on every node": on_all, "on the leader": on_leader}
            contenders = {who: partial(call, programs, outstanding) for who, programs in clusters.items()}
            rows = await with_checkpoints(f"{outstanding} callers", contenders, pace)
            usual, leading = (row.median() for row in rows)
            print(
                f"{outstanding} callers: {leading.value:,.0f} / {usual.value:,.0f} per second ="
                f" {leading.value / usual.value:.2f} (target {target});"
                f" {leading.cpu_us:.0f} / {usual.cpu_us:.0f} µs of CPU for a call"
            )


async def large(name: str, pace: Pace) -> None:
    async with nodes(Large) as programs:
        await (await leader_of(programs)).ask("fill_attribute", name=name, start=0, stop=pace.keys)
        for each in programs:
            await each.ask("settle")
        old = await leader_of(programs)
        new = next(each for each in programs if each is not old)
        await new.kill()  # a node that has restored a snapshot has the least other memory
        await new.start()
        await new.ask("settle")
        follower = next(each for each in programs if each not in (new, old))
        for each in (new, follower):
            await each.ask("begin")
        await old.ask("hand_over", node_id=f"n{programs.index(new) + 1}")
        await new.ask("fill_attribute", name=name, start=pace.keys, stop=pace.keys + 1)
        seen, beside = await new.ask("end"), await follower.ask("end")
        print(
            f"{name}: longest step {seen['ms']:.0f} ms, memory {seen['from']:.0f} to {seen['to']:.0f} MiB"
            f" (+{seen['to'] / seen['from'] - 1:.1%}); a follower {beside['to'] - beside['from']:+.0f} MiB"
        )
        if name == "texts":
            for each in programs:
                await each.ask("begin")
            await new.ask("delete", count=pace.keys // 10)
            steps = [await each.ask("end") for each in (new, old)]
            print(
                f"deleting {pace.keys // 10:,} keys: longest step {steps[0]['ms']:.0f} ms on the leader and"
                f" {steps[1]['ms']:.0f} ms on a follower, {steps[0]['terms']} elections"
            )


def main() -> None:
    if sys.argv[1:] and sys.argv[1].startswith("{"):  # a node, started by nodes()
        run = __import__("uvloop").run if find_spec("uvloop") else asyncio.run
        return run(node(**json.loads(sys.argv[1])))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("rates", "large"))
    parser.add_argument("attributes", nargs="*", default=list(Large.__annotations__))
    parser.add_argument("--smoke", action="store_true", help="one short run, to see that it works")
    arguments = parser.parse_args()
    for work in [rates] if arguments.what == "rates" else [partial(large, each) for each in arguments.attributes]:
        asyncio.run(work(SMOKE if arguments.smoke else FULL))


if __name__ == "__main__":
    main()
