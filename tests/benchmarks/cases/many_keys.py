"""Load on ``kv/1``: leases that expire together, the deletion of a large prefix, and what plain puts cost.

``python -m benchmarks.cases.many_keys [--smoke] [--machine URL] [--against COMMIT]`` runs it for any machine.
``{node}`` in the URL stands for a name that is new for each node. With ``--against``, it compares plain puts with that
commit instead.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from ..bench_against_commit import ROOT, extract
from ..cluster import Program, addresses, leader_of, running
from ..measure import FULL, SMOKE, Pace, Row, figure, resident_mib

SOURCES = tuple(f"raftkit-{name}/src" for name in ("core", "sqlite", "redis", "http"))
FILL_STEP = 50_000
"""Keys that one request to a program writes, so that a slow machine answers in time."""
PUTS = {1: 150, 256: 4096}
"""Puts in a slice, by the number of callers."""
SLICES = 15
"""The two commits alternate so often, so that a slow moment of the machine meets both."""


async def many_keys(pace: Pace, machine: str = "kv") -> list[Row]:
    """Three durable nodes in processes of their own, with the default timeouts."""
    leases = pace.keys // 10
    async with keys_nodes(pace.storage, machine) as programs:
        # A new leader restarts all times to live at once. So a transfer makes the leases expire together, however long
        # it takes to grant them.
        leader = await leader_of(programs)
        ttl = max(3, pace.idle_seconds) + leases / 2000
        await leader.ask("fill", first=0, count=leases, ttl=ttl)
        await leader.ask("transfer")
        rows = await _measured(programs, f"{leases:,} leases with a key each expire together", "await_expiry", leases)
    async with keys_nodes(pace.storage, machine) as programs:
        for first in range(0, pace.keys, FILL_STEP):
            await (await leader_of(programs)).ask("fill", first=first, count=min(FILL_STEP, pace.keys))
        what = f"a prefix with {pace.keys:,} keys is deleted in batches"
        return rows + await _measured(programs, what, "delete_prefix", pace.keys)


@asynccontextmanager
async def keys_nodes(
    storage: str, machine: str, environment: dict[str, str] | None = None
) -> AsyncIterator[tuple[Program, ...]]:
    members = addresses()
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        common = {"members": members, "folder": folder, "storage": storage, "machine": machine}
        async with running(
            *(Program("keys_node", environment, node_ids=[name], **common) for name in members)
        ) as programs:
            yield programs


async def _measured(programs: tuple[Program, ...], what: str, method: str, count: int) -> list[Row]:
    """Have the leader run ``method``. Raises: RuntimeError if a node has seen an election meanwhile."""
    for program in programs:
        await program.ask("read")
    terms = [await program.ask("observe") for program in programs]
    seconds = await (await leader_of(programs)).ask(method, count=count)
    for program in programs:
        await program.ask("read")
    seen = [await program.ask("observed") for program in programs]
    if [each["term"] for each in seen] != terms:
        raise RuntimeError(f"{what}: there was an election; the terms were {terms}, now {seen}")
    return [
        figure(f"{what}, without an election", "s", seconds),
        figure(f"{what}: longest pause of a node's event loop", "ms", max(each["pause_ms"] for each in seen)),
    ]


class _OfTree(Program):
    """Three nodes in one process, which runs the sources in ``tree``."""

    def __init__(self, tree: Path, **arguments: Any) -> None:
        members = {name: f"memory:bench/{name}" for name in ("n1", "n2", "n3")}
        super().__init__("keys_node", node_ids=list(members), members=members, **arguments)
        self._command[:0] = ["env", "PYTHONPATH=" + os.pathsep.join(str(tree / source) for source in SOURCES)]


async def plain_puts(pace: Pace, commit: str, machine: str = "kv") -> list[Row]:
    """CPU time and memory of puts without a lease, relative to ``commit``. The log of the memory machine is in memory
    too, which shows small differences best."""
    storage = "memory:" if machine == "kv" else "sqlite:raft.db"
    keys = pace.keys // 5
    ratios: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        trees = ROOT, extract(commit, SOURCES, Path(folder, "tree"))
        for run in range(2 * pace.runs):  # new processes, because their speed depends a little on their addresses
            common = {"storage": storage, "machine": machine}
            both = [_OfTree(tree, folder=f"{folder}/{run}-{at}", **common) for at, tree in enumerate(trees)]
            async with running(*both):
                for callers, count in PUTS.items():
                    for is_new in (False, True):
                        what = f"CPU time of a put to {'a new' if is_new else 'an existing'} key, {callers} callers"
                        for _ in range(SLICES):
                            ours, theirs = [
                                await each.ask("put", callers=callers, count=count, is_new=is_new) for each in both
                            ]
                            ratios.setdefault(what, []).append(ours / theirs)
                for what in ("written once", "written twice") if run == 0 else ():
                    for each in both:
                        for first in range(0, keys, FILL_STEP):
                            await each.ask("fill", first=first, count=min(FILL_STEP, keys))
                        await each.ask("read")
                    ours, theirs = (resident_mib([each.process.pid]) for each in both)
                    ratios[f"memory with {keys:,} more keys, {what}"] = [ours / theirs]
    return [figure(what, f"times {commit}", statistics.median(each)) for what, each in ratios.items()]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--smoke", action="store_true", help="one short run, to see that it works")
    parser.add_argument("--machine", default="kv", help="such as sqlite-kv:kv.db")
    parser.add_argument("--against", metavar="COMMIT")
    given = parser.parse_args()
    pace = SMOKE if given.smoke else FULL
    asyncio.run(plain_puts(pace, given.against, given.machine) if given.against else many_keys(pace, given.machine))
