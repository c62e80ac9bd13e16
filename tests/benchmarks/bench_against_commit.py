"""CPU time per write of this checkout against earlier commits: three nodes in one process, in turns.

``python -m benchmarks.bench_against_commit [--class | --leader | --records] [--durable] [--brief] COMMIT…``. It writes
to ``kv``, which every release has; with ``--class`` to a dict of a replicated class; with ``--leader`` that class runs
on the leader, and with ``--records`` it also stores dataclasses. The log is in memory, which shows small differences
best; with ``--durable`` it is in SQLite. ``--brief`` measures for a tenth of the time, and ``--smoke`` only shows that
it works.
"""

import asyncio
import os
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

from raftkit_core import Node, open_raft
from raftkit_core.types.kv import Put

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("raftkit-core/src", "raftkit-sqlite/src")
FLAGS = ("--class", "--leader", "--records", "--durable", "--brief", "--smoke")
TURNS = 20
"""Each has new processes, because their speed depends a little on their hash seed and addresses."""
SLICES = 10
"""The processes of a turn alternate so often, so that a slow moment of the machine meets all of them."""
WRITES = {1: 250, 256: 20}
"""Writes of each caller in a slice, by the number of callers."""


def dict_class(**options: str) -> type:
    from raftkit_core import Replicated, command

    class Table(Replicated, **options):
        rows: dict[str, bytes]

        @command
        def put(self, key: str, value: bytes) -> None:
            self.rows[key] = value

    return Table


@dataclass
class Row:
    value: bytes
    tags: list[str]
    version: int = 0


def records_class() -> type:
    from raftkit_core import Replicated, command

    class Table(Replicated, run_on="leader"):
        rows: dict[str, Row]

        @command
        def put(self, key: str, value: bytes) -> None:
            self.rows.setdefault(key, Row(value, ["new"])).version += 1

    return Table


async def serve(callers: int, machine: str | type, storage: str, folder: str) -> None:
    """For each line of input, run a slice and print the microseconds per write."""
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    members = {name: Node(f"memory:bench/{name}") for name in ("n1", "n2", "n3")}
    async with AsyncExitStack() as stack:
        leader, *followers = [
            await stack.enter_async_context(
                open_raft(
                    name, storage=storage, network="memory:bench", state_machine=machine, data_dir=Path(folder, name)
                )
            )
            for name in members
        ]
        await leader.initialize(members)
        await leader.wait(5).current_leader("n1")

        async def write(command: Put) -> None:
            for _ in range(WRITES[callers]):
                await leader.client_write(command)

        async def call(command: Put) -> None:
            table = machine(leader)
            for _ in range(WRITES[callers]):
                await table.put(command.key, command.value)

        run = write if machine == "kv" else call
        while await lines.readline():
            began = time.process_time()
            await asyncio.gather(*(run(Put(f"key{number:05d}", b"v" * 88)) for number in range(callers)))
            for follower in followers:
                await follower.read(id)  # until it has applied them
            print((time.process_time() - began) / WRITES[callers] / callers * 1e6, flush=True)


def turn(trees: list[Path], callers: int, flags: list[str], slices: int) -> list[float]:
    """Microseconds per write for each of ``trees``."""

    def ask(process: subprocess.Popen[bytes]) -> float:
        process.stdin.write(b"\n")
        return float(process.stdout.readline())

    with ExitStack() as stack:
        command = [sys.executable, __file__, "--serve", str(callers), *flags]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        processes = [
            stack.enter_context(subprocess.Popen(command, env=os.environ | {"PYTHONPATH": path}, **pipes))
            for path in (os.pathsep.join(str(tree / source) for source in SOURCES) for tree in trees)
        ]
        _warm_up, *measured = [[ask(process) for process in processes] for _ in range(slices + 1)]
    return [statistics.mean(times) for times in zip(*measured, strict=True)]


def extract(commit: str, sources: tuple[str, ...], tree: Path) -> Path:
    """Copy the folders ``sources`` of ``commit`` into ``tree``, and return ``tree``."""
    archive = subprocess.check_output(["git", "archive", commit, *sources], cwd=ROOT)
    with tarfile.open(fileobj=BytesIO(archive)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(tree)
    return tree


def main(commits: list[str], flags: list[str]) -> None:
    turns, slices = (2, 1) if "--smoke" in flags else (5, 4) if "--brief" in flags else (TURNS, SLICES)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # the cores of a virtual machine differ in speed
    with tempfile.TemporaryDirectory() as folder:
        trees = [extract(commit, SOURCES, Path(folder, str(number))) for number, commit in enumerate(commits)]
        for callers in WRITES:
            ours, *others = zip(*(turn([ROOT, *trees], callers, flags, slices) for _ in range(turns)), strict=True)
            print(f"{callers} callers: {statistics.median(ours):.1f} µs a write")
            for commit, theirs in zip(commits, others, strict=True):
                low, middle, high = statistics.quantiles(a / b for a, b in zip(ours, theirs, strict=True))
                print(f"  {middle:.3f} times {commit} (quartiles {low:.3f} and {high:.3f})")


if __name__ == "__main__":
    flags = [flag for flag in FLAGS if flag in sys.argv]
    if sys.argv[1:2] == ["--serve"]:
        with tempfile.TemporaryDirectory() as data:
            machine = (
                records_class() if "--records" in flags else dict_class(run_on="all") if "--class" in flags else "kv"
            )
            if "--leader" in flags:
                machine = dict_class(run_on="leader")
            asyncio.run(serve(int(sys.argv[2]), machine, "sqlite:raft.db" if "--durable" in flags else "memory:", data))
    else:
        main([word for word in sys.argv[1:] if word not in flags], flags)
