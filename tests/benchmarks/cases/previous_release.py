"""CPU time relative to the previous release, whose processes take turns with these. It needs the git history."""

from __future__ import annotations

import asyncio
import os
import statistics
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftkit_http import Client

from ..bench_against_commit import ROOT, WRITES, extract, turn
from ..cluster import Program, Servers, answer_requests, raftkit_servers, running
from ..embedded_node import CLASSES, embedded_nodes
from ..measure import SEGMENTS, VALUE, Pace, Row, figure, share_of_a_core, tell
from .beside_etcd import ALONE, LOADS, POSTS, PUT, post, with_clients, write_blocking
from .classes import call_in_leader
from .containers import CALLS, FEW, SUBJECTS, Filled

COMMIT, VERSION = "32ccd288", "0.1.15"
PACKAGES = tuple(f"raftkit-{name}/src" for name in ("core", "sqlite", "http", "cli"))
UNIT = f"times the CPU time of {VERSION}"


def _with(load: Any, operation: Callable[[Client], Any]) -> Callable[[Servers, float], Any]:
    return lambda servers, seconds: with_clients(servers, load, operation, seconds)


async def _lock(client: Client) -> None:
    async with client.lock("alone"):
        pass


RUNS = {
    **{f"durable writes: {load.name}": _with(load, lambda client: client.kv_put("k", VALUE)) for load in LOADS},
    f"durable writes: {ALONE.name}, `SyncClient`": write_blocking,
    POSTS: lambda servers, seconds: post(servers, "/v1/write", PUT, seconds),
    **{f"linearizable reads: {load.name}": _with(load, lambda client: client.kv_get("k")) for load in LOADS},
    f"locks acquired and released: {ALONE.name}": _with(ALONE, _lock),
}


def previous_release(folder: Path) -> dict[str, str]:
    """Put that release into ``folder``, and return the environment of a process that runs it."""
    extract(COMMIT, PACKAGES, folder)
    return {"PYTHONPATH": os.pathsep.join(str(folder / package) for package in PACKAGES)}


async def against_previous_release(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        environments = [{}, previous_release(Path(folder))]
        turns = [await _turn(environments, pace) for _ in range(pace.runs)]
        rows = [figure(what, UNIT, *(each[what] for each in turns)) for what in turns[0]]
        for callers in WRITES:
            times = [turn([ROOT, Path(folder)], callers, [], slices=pace.runs) for _ in range(pace.runs)]
            what = "writes in one process: " + ("one at a time" if callers == 1 else f"{callers} outstanding")
            rows.append(figure(what, UNIT, *(ours / theirs for ours, theirs in times)))
    dearer = [row.what for row in rows if row.median().value > 1.05]
    tell(f"over 5 % more CPU time than {VERSION}: {'; '.join(dearer) or 'no row'}")
    return rows


async def _turn(environments: list[dict[str, str]], pace: Pace) -> dict[str, float]:
    """Each turn has new processes, because their speed depends a little on their hash seed and addresses."""
    found = {}
    async with AsyncExitStack() as stack:
        (ours, our_pids), (theirs, their_pids) = [await _side(stack, each) for each in environments]
        for what in ours:
            order = (ours, theirs, theirs, ours) * (2 if pace.warms_up else 1)
            costs = [(side, await side[what](pace.seconds / 12)) for side in order]
            new, old = (statistics.median(cost for each, cost in costs if each is side) for side in (ours, theirs))
            found[what] = new / old
        new, old = await asyncio.gather(*(share_of_a_core(each, pace.seconds) for each in (our_pids, their_pids)))
    return found | {"an idle node": new / old}


async def _side(stack: AsyncExitStack, environment: dict[str, str]) -> tuple[dict[str, Any], list[int]]:
    """Start the processes of one release. Return the function that measures each row, and the ids of its servers."""
    (callers,) = await stack.enter_async_context(running(Program("cases.previous_release", environment)))
    embedded = {name: await stack.enter_async_context(embedded_nodes(SEGMENTS, name, environment)) for name in CLASSES}
    servers = await stack.enter_async_context(raftkit_servers("--storage", SEGMENTS, environment=environment))

    async def request(what: str, seconds: float) -> float:
        return await callers.ask("request", what=what, url=await servers.leader(), pids=servers.pids, seconds=seconds)

    async def call(name: str, outstanding: int, seconds: float) -> float:
        return (await call_in_leader(embedded[name], outstanding, seconds)).cpu_us

    async def use(name: str, _seconds: float) -> float:
        return await callers.ask("use", name=name)

    runs = {what: partial(request, what) for what in RUNS}
    for name, what in ("Table", "a replicated class"), ("LeaderTable", "a class that runs on the leader"):
        runs |= {f"calls of {what}: {each} outstanding": partial(call, name, each) for each in (256, 1)}
    runs |= {f"{name}: {operation}": partial(use, name) for name, operation, *_ in SUBJECTS}
    return runs, servers.pids


class Callers:
    """The program with the clients and the containers of one release. It answers with microseconds of CPU time."""

    def __init__(self) -> None:
        self._containers = {name: Filled(kind, use, FEW) for name, _, kind, use in SUBJECTS}

    async def request(self, what: str, url: str, pids: list[int], seconds: float) -> float:
        async def leader() -> str:
            return url

        servers = SimpleNamespace(leader=leader, client=lambda url: Client([url]), pids=pids)
        cost = (await RUNS[what](servers, seconds)).cpu_us
        return cost or (await RUNS[what](servers, 3.0)).cpu_us  # on a busy machine, a short slice may finish nothing

    async def use(self, name: str) -> float:
        return self._containers[name].use(CALLS)


if __name__ == "__main__":
    asyncio.run(answer_requests(Callers()))
