"""A class with many records, in the recommended form: its commands, a scan, and what a large state costs."""

import statistics
import tempfile
import time
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

from ..baselines.pysyncobj import FOR_MANY, FOR_ONE, pysyncobj_nodes
from ..cluster import Program, addresses, leader_of, running
from ..measure import Pace, Row, figure, resident_mib, with_checkpoints
from ..shop import DATACLASSES, KINDS, MODELS
from ..shop_node import fill, shop_nodes
from .classes import PYSYNCOBJ, call_in_leader
from .previous_release import VERSION, previous_release

CALLERS = 64
PAY = "the realistic command"
NO_COMPACTION = {"logCompactionMinEntries": 10**7}
"""Otherwise PySyncObj would store all orders after every 5,000 calls."""


async def commands(pace: Pace) -> list[Row]:
    orders, rows = pace.keys // 10, []
    async with shop_nodes(DATACLASSES, orders) as dataclasses, shop_nodes(MODELS, orders) as models:
        ours = {f"raftkit, {DATACLASSES}": dataclasses, f"raftkit, {MODELS}": models}
        for load, callers, settings in (
            (f"{CALLERS} concurrent requests", CALLERS, FOR_MANY),
            ("one at a time", 1, FOR_ONE),
        ):
            async with pysyncobj_nodes(settings | NO_COMPACTION, orders) as theirs:
                clusters = ours | {PYSYNCOBJ: theirs}
                contenders = {who: partial(call_in_leader, each, callers, name="pay") for who, each in clusters.items()}
                rows += await with_checkpoints(f"{PAY}: {load}", contenders, pace)
        smaller = {
            "a flat assignment": partial(call_in_leader, models, CALLERS, name="assign"),
            "one field of a dataclass": partial(call_in_leader, dataclasses, CALLERS, name="change_field"),
            "one field of a model": partial(call_in_leader, models, CALLERS, name="change_field"),
        }
        rows += await with_checkpoints(f"smaller commands: {CALLERS} concurrent requests", smaller, pace)
    return [
        *rows,
        figure(f"{PAY} with {DATACLASSES}", "times the CPU time of PySyncObj", *_cpu_ratios(rows[0], rows[2])),
        figure("one field of a model", "times the CPU time of a flat assignment", *_cpu_ratios(rows[-1], rows[-3])),
    ]


def _cpu_ratios(row: Row, base: Row) -> list[float]:
    return [one.cpu_us / other.cpu_us for one, other in zip(row.samples, base.samples, strict=True)]


async def scans(pace: Pace) -> list[Row]:
    orders, rows = pace.keys // 10, []
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        previous = previous_release(Path(folder))
        for kind in KINDS:
            times = [await _scans(kind, orders, previous, -1 if turn % 2 else 1) for turn in range(pace.runs)]
            what = f"a query scans {orders:,} {kind}"
            rows.append(figure(what, "ms of CPU time", *(new for new, _ in times)))
            rows.append(figure(what, f"times the rate of {VERSION}", *(old / new for new, old in times)))
    return rows


async def _scans(kind: str, orders: int, previous: dict[str, str], order: int) -> list[float]:
    """The times of this release and of the previous one. Each turn has new processes, because one is often a few
    percent faster than the next. Their scans alternate, because the machine changes its speed within seconds."""
    async with (
        shop_nodes(kind, orders, count=1) as (new,),
        shop_nodes(kind, orders, count=1, environment=previous) as (old,),
    ):
        pairs = [[await node.ask("scan") for node in (new, old)[::order]][::order] for _ in range(7)]
    return [statistics.median(times) for times in zip(*pairs, strict=True)]


async def growth(pace: Pace) -> list[Row]:
    elections, pauses = zip(*[await _grow(pace.keys) for _ in range(pace.runs)], strict=True)
    what = f"three nodes grow to {pace.keys:,} {DATACLASSES}"
    return [figure(what, "elections", *elections), figure(f"{what}: longest pause", "ms of CPU time", *pauses)]


async def _grow(orders: int) -> tuple[int, float]:
    async with shop_nodes(DATACLASSES) as programs:
        term = max(await _ask_all(programs, "term"))
        await _ask_all(programs, "watch_pauses")
        await fill(programs, orders)
        await _ask_all(programs, "read")
        return max(await _ask_all(programs, "term")) - term, 1000 * max(await _ask_all(programs, "longest_pause"))


async def sizing(pace: Pace) -> list[Row]:
    """Each state is measured once."""
    states = (DATACLASSES, pace.keys // 10), (DATACLASSES, pace.keys), (MODELS, pace.keys // 10)
    return [row for kind, orders in states for row in await _size(kind, orders)]


async def _size(kind: str, orders: int) -> list[Row]:
    async with shop_nodes(kind, orders) as programs:
        await _ask_all(programs, "read")
        leader = await leader_of(programs)
        follower = next(each for each in programs if each is not leader)
        await follower.ask("snapshot")  # meanwhile, those that the policy has begun come to an end
        found = [
            ("a snapshot is built", "s", await _seconds(leader.ask("snapshot"))),
            ("memory of the leader", "MiB", resident_mib([leader.process.pid])),
            ("memory of a follower", "MiB", resident_mib([follower.process.pid])),
        ]
        await follower.kill()
        await follower.start()
        found.append(("a killed node restarts from its snapshot", "s", await _seconds(follower.ask("read"))))
        found.append(("an empty node catches up", "s", await _catch_up(await leader_of(programs), kind)))
    return [figure(f"{orders:,} {kind}: {what}", unit, value) for what, unit, value in found]


async def _catch_up(leader: Program, kind: str) -> float:
    place = {"node_id": "n4", "url": addresses(1)["n1"]}
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        async with running(Program("shop_node", members={}, folder=folder, kind=kind, **place)) as (learner,):
            await learner.ask("term")
            return await _seconds(leader.ask("add_learner", **place)) + await _seconds(learner.ask("read"))


async def _ask_all(programs: tuple[Program, ...], method: str) -> list:
    return [await program.ask(method) for program in programs]


async def _seconds(work: Awaitable[object]) -> float:
    began = time.perf_counter()
    await work
    return time.perf_counter() - began
