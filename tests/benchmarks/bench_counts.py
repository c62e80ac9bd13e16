"""What one durable write costs the leader and a follower, in this checkout and in earlier commits.

``python -m benchmarks.bench_counts [--cpu] [--load NAME]… COMMIT…``. The clusters take turns. Counts depend less on
other work of the machine than rates do. ``--cpu`` measures only CPU time and batches, without the overhead of counting.
Needs Linux, uvloop and ``h2load``; counting system calls needs ``perf`` and the right to use it.
"""

import argparse
import asyncio
import json
import os
import re
import signal
import statistics
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from raftkit_http import Client

from .baselines import h2load
from .bench_against_commit import ROOT, extract
from .cases.beside_etcd import ALONE, MANY_CALLERS, MANY_CLIENTS, Load
from .cluster import Servers, get, raftkit_servers
from .measure import VALUE, WARM_UP_SECONDS, Run, closed_loop

PACKAGES = tuple(f"raftkit-{name}/src" for name in ("core", "sqlite", "http", "cli"))
SECONDS = 0.6
TURNS = 15


@asynccontextmanager
async def _puts(load: Load, url: str) -> AsyncIterator[Run]:
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client([url])) for _ in range(load.clients)]
        callers = [partial(clients[number % load.clients].kv_put, "k", VALUE) for number in range(load.outstanding)]
        yield partial(closed_loop, callers, servers=[])


@asynccontextmanager
async def _posts(url: str) -> AsyncIterator[Run]:
    body = json.dumps({"put": {"key": "k", "value": VALUE.decode()}}).encode()
    yield partial(h2load.post_json, f"{url}/v1/write", body, 64, servers=[])


LOADS: dict[str, Callable[[str], AbstractAsyncContextManager[Run]]] = {
    "alone": partial(_puts, ALONE),
    "clients": partial(_puts, MANY_CLIENTS),
    "post": _posts,
    "outstanding": partial(_puts, MANY_CALLERS),
}


def used_by_threads(pid: int) -> Counter[str]:
    found: Counter[str] = Counter()
    for thread in Path(f"/proc/{pid}/task").iterdir():
        found["CPU µs"] += int((thread / "schedstat").read_text().split()[0]) / 1000
        found["wake-ups"] += int(re.findall(r"\nvoluntary_ctxt_switches:\s+(\d+)", (thread / "status").read_text())[0])
    return found


async def totals(servers: Servers, node_id: str, *, counts: bool) -> Counter[str]:
    """What the node has used since its start."""
    pid, metrics = servers.processes[node_id].pid, await get(servers.urls[node_id] + "/metrics")

    def metric(pattern: str) -> float:
        return sum(map(float, re.findall(rf"^raftkit_{pattern} (\S+)$", metrics, re.MULTILINE)))

    found = used_by_threads(pid)
    found["writes"] = metric("proposals_committed_total")
    found["transactions"] = metric("storage_flush_seconds_count")
    found["appends sent"] = metric(r'rpc_seconds_count\{kind="append_entries".*\}')
    found["heartbeats sent"] = metric(r'rpc_seconds_count\{kind="heartbeat".*\}')
    if counts:
        reader, writer = await asyncio.open_unix_connection(servers.folder / f"{pid}.counts")
        found.update(json.loads(await reader.read()))
        writer.close()
    return found


async def count_system_calls(pid: int, until: asyncio.Event) -> int:
    command = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", str(pid)]
    perf = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    await until.wait()
    perf.send_signal(signal.SIGINT)
    return int(re.findall(rb"(\d+),,raw_syscalls", (await perf.communicate())[1])[0])


async def per_write(servers: Servers, run: Run, *, counts: bool) -> dict[str, float]:
    """Call ``run`` once, and return each figure of the leader and of one follower, divided by the number of writes."""
    leader = await servers.leader()
    nodes = {"leader" if url == leader else "follower": node_id for node_id, url in servers.urls.items()}
    done = asyncio.Event()
    calls = {
        role: asyncio.create_task(count_system_calls(servers.processes[node_id].pid, done))
        for role, node_id in nodes.items()
        if counts
    }
    await asyncio.sleep(0.3 if counts else 0)  # perf attaches meanwhile
    before = {role: await totals(servers, node_id, counts=counts) for role, node_id in nodes.items()}
    figures = {"writes per second": (await run(SECONDS)).value}
    done.set()
    for role in sorted(nodes, reverse=True):
        used = await totals(servers, nodes[role], counts=counts)
        used.subtract(before[role])
        if counts:
            used["system calls"] = await calls[role]
        writes = used.pop("writes")
        figures |= {f"{role}: {name}": amount / writes for name, amount in used.items()}
    return figures


async def take_turns(clusters: list[Servers], load: str, repeats: int, *, counts: bool) -> list[list[dict[str, float]]]:
    """For each turn, the figures of each cluster."""
    async with AsyncExitStack() as stack:
        runs = {each: await stack.enter_async_context(LOADS[load](await each.leader())) for each in clusters}
        for run in runs.values():
            await run(WARM_UP_SECONDS)
        return [[await per_write(each, run, counts=counts) for each, run in runs.items()] for _ in range(repeats)]


async def compare(trees: dict[str, Path], loads: list[str], repeats: int, *, counts: bool) -> None:
    program = ("-P", str(Path(__file__).with_name("counting_node.py"))) if counts else ("-m", "raftkit_cli")
    async with AsyncExitStack() as stack:
        clusters = []
        for tree in trees.values():
            environment = {"PYTHONPATH": os.pathsep.join(str(tree / package) for package in PACKAGES)}
            servers = raftkit_servers("--storage", "segments:log", program=program, environment=environment)
            clusters.append(await stack.enter_async_context(servers))
        for load in loads:
            turns = await take_turns(clusters, load, repeats, counts=counts)
            print(f"\n{load:28}", *(f"{name[-10:]:>10}" for name in trees))
            for name in turns[0][0]:
                medians = [statistics.median(run[name] for run in runs) for runs in zip(*turns, strict=True)]
                if any(medians):
                    print(f"{name:28}", *(f"{median:10.{0 if median > 99 else 3}f}" for median in medians), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="a commit, or the folder of another checkout")
    parser.add_argument("--cpu", action="store_true")
    parser.add_argument("--load", action="append", choices=LOADS)
    parser.add_argument("--smoke", action="store_true", help="one turn, to see that it works")
    arguments = parser.parse_args()
    repeats = 1 if arguments.smoke else TURNS
    with tempfile.TemporaryDirectory() as folder:
        trees = {
            name: Path(name) if os.sep in name else extract(name, PACKAGES, Path(folder, name))
            for name in arguments.commits
        }
        asyncio.run(compare(trees | {"here": ROOT}, arguments.load or list(LOADS), repeats, counts=not arguments.cpu))


if __name__ == "__main__":
    main()
