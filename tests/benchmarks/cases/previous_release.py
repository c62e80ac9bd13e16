"""Rates relative to the previous release, whose nodes and clients take turns with these. It needs the git history."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftkit_http import Client

from ..bench_against_commit import ROOT, WRITES, extract, turn
from ..cluster import Program, Servers, answer_requests, raftkit_servers, running
from ..measure import SQLITE, VALUE, WARM_UP_SECONDS, Pace, Row, figure
from .beside_etcd import ALONE, LOADS, POSTS, PUT, post, with_clients, write_blocking

COMMIT, VERSION = "4e93b734", "0.1.14"
PACKAGES = tuple(f"raftkit-{name}/src" for name in ("core", "sqlite", "http", "cli"))
UNIT = f"times the rate of {VERSION}"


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


async def against_previous_release(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        trees = [ROOT, extract(COMMIT, PACKAGES, Path(folder))]
        return await _on_sqlite(trees, pace) + _in_one_process(trees, pace)


async def _on_sqlite(trees: list[Path], pace: Pace) -> list[Row]:
    async with AsyncExitStack() as stack:
        sides = []
        for tree in trees:
            environment = {"PYTHONPATH": os.pathsep.join(str(tree / package) for package in PACKAGES)}
            servers = await stack.enter_async_context(raftkit_servers("--storage", SQLITE, environment=environment))
            (callers,) = await stack.enter_async_context(running(Program("cases.previous_release", environment)))
            sides.append((servers, callers))

        async def ratio(what: str, seconds: float) -> float:
            ours, theirs = [
                await callers.ask("rate", what=what, url=await servers.leader(), seconds=seconds)
                for servers, callers in sides
            ]
            return ours / theirs

        rows = []
        for what in RUNS:
            if pace.warms_up:
                await ratio(what, WARM_UP_SECONDS)
            rows.append(
                figure(f"{what}, on SQLite", UNIT, *[await ratio(what, pace.seconds) for _ in range(pace.runs)])
            )
        return rows


def _in_one_process(trees: list[Path], pace: Pace) -> list[Row]:
    rows = []
    for callers in WRITES:
        times = [turn(trees, callers, [], slices=2 * pace.runs) for _ in range(2 * pace.runs)]
        what = "writes in one process: " + ("one at a time" if callers == 1 else f"{callers} outstanding")
        rows += [
            figure(what, "per second of CPU time", *(1e6 / ours for ours, _ in times)),
            figure(what, UNIT, *(theirs / ours for ours, theirs in times)),
        ]
    return rows


class Callers:
    """The program with the clients of one release."""

    async def rate(self, what: str, url: str, seconds: float) -> float:
        async def leader() -> str:
            return url

        servers = SimpleNamespace(leader=leader, client=lambda url: Client([url]), pids=[])
        return (await RUNS[what](servers, seconds)).value


if __name__ == "__main__":
    asyncio.run(answer_requests(Callers()))
