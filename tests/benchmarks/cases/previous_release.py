"""CPU time relative to the previous release, whose processes take turns with these. It needs the git history."""

import asyncio
import itertools
import os
import statistics
import sys
import tempfile
import tomllib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftkit_http import Client

from ..bench_against_commit import ROOT, WRITES, extract, turn
from ..cluster import Program, SecuredServers, Servers, answer_requests, raftkit_servers, running
from ..embedded_node import CLASSES, embedded_nodes
from ..measure import SEGMENTS, SQLITE, VALUE, Pace, Row, figure, tell
from .beside_etcd import ALONE, LOADS, POSTS, PUT, post, with_clients, write_blocking
from .classes import call_in_leader
from .containers import CALLS, FEW, SUBJECTS, Filled
from .operating import Unwaiting, shell_command

if sys.platform != "win32":
    import resource

*_, (VERSION, COMMIT) = tomllib.loads((Path(__file__).parents[2] / "released/releases.toml").read_text()).items()
PACKAGES = tuple(f"raftkit-{name}/src" for name in ("core", "sqlite", "http", "cli"))
UNIT = f"times the CPU time of {VERSION}"
PAIRS_MIN, PAIRS_MAX, STANDARD_ERROR = 4, 14, 0.02


def _with(load: Any, operation: Callable[[Client], Any]) -> Callable[[Servers, float], Any]:
    return lambda servers, seconds: with_clients(servers, load, operation, seconds)


async def _lock(client: Client) -> None:
    async with client.lock("alone"):
        pass


PUTS = {f"durable writes: {load.name}": _with(load, lambda client: client.kv_put("k", VALUE)) for load in LOADS}
RUNS = {
    **PUTS,
    f"durable writes: {ALONE.name}, `SyncClient`": write_blocking,
    POSTS: lambda servers, seconds: post(servers, "/v1/write", PUT, seconds),
    **{f"linearizable reads: {load.name}": _with(load, lambda client: client.kv_get("k")) for load in LOADS},
    **{
        f"`{name}` reads: {ALONE.name}": _with(ALONE, partial(Client.kv_get, key="k", consistency=name))
        for name in ("lease", "stale")
    },
    f"locks acquired and released: {ALONE.name}": _with(ALONE, _lock),
}
CHOICES = {
    "on SQLite": partial(raftkit_servers, "--storage", SQLITE),
    "TLS and a token": partial(raftkit_servers, "--storage", SEGMENTS, kind=SecuredServers),
    "nodes on asyncio": partial(raftkit_servers, "--storage", SEGMENTS, "--loop", "asyncio"),
    "`sync_wait_ms = 0`": partial(raftkit_servers, "--storage", SEGMENTS, kind=Unwaiting),
}

Cost = Callable[[float], Awaitable[float]]
"""Measures the CPU time of an operation for so many seconds."""
Costs = dict[str, Cost]
Side = Callable[[AsyncExitStack, dict[str, str]], Awaitable[Costs]]
"""Starts the processes of the release with this environment."""


def previous_release(folder: Path) -> dict[str, str]:
    """Put that release into ``folder``, and return the environment of a process that runs it."""
    extract(COMMIT, PACKAGES, folder)
    return {"PYTHONPATH": os.pathsep.join(str(folder / package) for package in PACKAGES)}


def ratios(turns: list[dict[str, float]]) -> list[Row]:
    rows = [figure(what, UNIT, *(each[what] for each in turns)) for what in turns[0]]
    dearer = [row.what for row in rows if row.median().value > 1.05]
    tell(f"over 5 % more CPU time than {VERSION}: {'; '.join(dearer) or 'no row'}")
    return rows


async def with_defaults(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        previous = previous_release(Path(folder))
        turns = [await compare(_defaults, previous, pace) for _ in range(pace.runs)]
        for callers, found in itertools.product(WRITES, turns):
            ours, theirs = turn([ROOT, Path(folder)], callers, [], slices=pace.runs)
            what = "one at a time" if callers == 1 else f"{callers} concurrent requests"
            found[f"writes in one process: {what}"] = ours / theirs
    return ratios(turns)


async def with_choices(pace: Pace) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        previous = previous_release(Path(folder))
        return ratios([await compare(_choices, previous, pace) for _ in range(pace.runs)])


async def compare(start: Side, previous: dict[str, str], pace: Pace) -> dict[str, float]:
    """Each turn has new processes, because their speed depends a little on their hash seed and addresses."""
    async with AsyncExitStack() as stack:
        ours, theirs = await asyncio.gather(start(stack, {}), start(stack, previous))
        return {what: await _ratio(ours[what], theirs[what], pace) for what in ours}


async def _ratio(ours: Cost, theirs: Cost, pace: Pace) -> float:
    """The median ratio of neighbouring slices. With many callers they scatter by a tenth, so such rows get more."""
    pairs: list[float] = []
    while len(pairs) < (PAIRS_MAX if pace.warms_up else 1):
        first, second, third, fourth = [await cost(pace.seconds / 12) for cost in (ours, theirs, theirs, ours)]
        pairs += [first / second, fourth / third]
        if len(pairs) >= PAIRS_MIN and statistics.stdev(pairs) / len(pairs) ** 0.5 < STANDARD_ERROR:
            break
    return statistics.median(pairs)


async def _defaults(stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    (callers,) = await stack.enter_async_context(running(Program("cases.previous_release", environment)))
    embedded = {name: await stack.enter_async_context(embedded_nodes(SEGMENTS, name, environment)) for name in CLASSES}
    servers = await stack.enter_async_context(raftkit_servers("--storage", SEGMENTS, environment=environment))
    costs = {what: partial(request, callers, servers, what) for what in RUNS}
    costs |= _calls("a replicated class", embedded["Table"])
    costs |= _calls("a class that runs on the leader", embedded["LeaderTable"])
    costs |= {f"{name}: {operation}": partial(_use, callers, name) for name, operation, *_ in SUBJECTS}
    return costs | {"`raftkit kv get` in a shell": partial(_in_a_shell, servers)}


async def _choices(stack: AsyncExitStack, environment: dict[str, str]) -> Costs:
    (callers,) = await stack.enter_async_context(running(Program("cases.previous_release", environment)))
    costs = {}
    for choice, storage in ("on SQLite", SQLITE), ("with its log in memory", "memory:"):
        programs = await stack.enter_async_context(embedded_nodes(storage, "Table", environment))
        costs |= _calls(f"a replicated class {choice}", programs)
    for choice, start in CHOICES.items():
        servers = await stack.enter_async_context(start(environment=environment))
        costs |= {f"{what}, {choice}": partial(request, callers, servers, what) for what in PUTS}
    return costs


async def request(callers: Program, servers: Servers, what: str, seconds: float) -> float:
    target = {"url": await servers.leader(), "credentials": servers.credentials(), "pids": servers.pids}
    return await callers.ask("request", what=what, seconds=seconds, **target)


def _calls(what: str, programs: tuple[Program, ...]) -> Costs:
    async def call(outstanding: int, seconds: float) -> float:
        return (await call_in_leader(programs, outstanding, seconds)).cpu_us

    loads = {"256 concurrent requests": 256, "one at a time": 1}
    return {f"calls of {what}: {name}": partial(call, callers) for name, callers in loads.items()}


async def _use(callers: Program, name: str, _seconds: float) -> float:
    return await callers.ask("use", name=name)


async def _in_a_shell(servers: Servers, _seconds: float) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    await shell_command(servers)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


class Callers:
    """The program with the clients and the containers of one release. It answers with microseconds of CPU time."""

    def __init__(self) -> None:
        self._containers = {name: Filled(kind, use, FEW) for name, _, kind, use in SUBJECTS}

    async def request(self, what: str, url: str, credentials: dict[str, str], pids: list[int], seconds: float) -> float:
        async def leader() -> str:
            return url

        def client(url: str, **options: Any) -> Client:
            return Client([url], **credentials, **options)

        servers = SimpleNamespace(leader=leader, client=client, pids=pids)
        cost = (await RUNS[what](servers, seconds)).cpu_us
        return cost or (await RUNS[what](servers, 3.0)).cpu_us  # on a busy machine, a short slice may finish nothing

    async def use(self, name: str) -> float:
        return self._containers[name].use(CALLS)


if __name__ == "__main__":
    asyncio.run(answer_requests(Callers()))
