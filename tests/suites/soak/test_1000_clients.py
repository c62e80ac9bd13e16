"""1,000 clients write, list, watch, stop reading and vanish on a cluster of three real nodes, for ten minutes.

    uv run pytest -m soak tests/suites/soak/test_1000_clients.py -n 0 -s
    MINUTES=1 CLIENTS=100 uv run pytest -m soak tests/suites/soak/test_1000_clients.py -n 0 -s

Nothing fails meanwhile, so there must be no election and no write with an unknown outcome. Afterwards a node may keep a
fifth more memory than before: Python's allocator does not return a block of pages while one object in it lives. The
machine must have time for the clients: about one core.
"""

import asyncio
import json
import os
import sys
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest
from real_cluster import RealCluster, real_cluster

from raftkit_core.kv.watch import RING_ENTRIES
from raftkit_core.runtime.log_writer import TAIL_BYTES
from raftkit_core.types.kv import Put
from raftkit_http import Client
from suites.soak.many_clients import KEYS, VALUE

MORE_MEMORY = 1.2


class Size(NamedTuple):
    seconds: float = 60 * float(os.environ.get("MINUTES", "10"))
    clients: int = int(os.environ.get("CLIENTS", "1000"))
    processes: int = 4
    pause_seconds: float = 30.0
    fill: int = TAIL_BYTES // len(VALUE)
    """Writes before the start, so that what a node always keeps in memory (the end of its log) is there."""
    history: int = RING_ENTRIES
    settle_seconds: float = 45.0


SHORT = Size(seconds=3, clients=20, processes=1, pause_seconds=0.3, fill=1000, history=10, settle_seconds=0)


def memory(cluster: RealCluster, field: str = "VmRSS") -> dict[str, float]:
    """MiB of each node; ``VmHWM`` is the most that it ever had."""
    found = {}
    for name, node in cluster.nodes.items():
        lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
        found[name] = next(int(line.split()[1]) / 1024 for line in lines if line.startswith(f"{field}:"))
    return found


def told(sizes: dict[str, float]) -> str:
    return ", ".join(f"{name} {size:.0f}" for name, size in sizes.items()) + " MiB"


async def fill(client: Client, count: int) -> None:
    """Write the keys that the clients use."""
    for first in range(0, count, 1000):
        commands = [Put(f"key{number % KEYS:05d}", VALUE) for number in range(first, first + 1000)]
        for answer in await client.write_many(commands):
            if isinstance(answer, Exception):
                raise answer


async def fill_history(client: Client, cluster: RealCluster, count: int) -> None:
    """Fill what nodes keep for watches with single writes, as the clients do: each takes more than one of a batch. A
    read from every node follows each write, because followers would otherwise apply several writes together."""

    async def read(url: str) -> None:
        async with http.get(f"{url}/v1/kv/key00000") as response:
            await response.read()

    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for number in range(count):
            await client.kv_put(f"key{number % KEYS:05d}", VALUE)
            await asyncio.gather(*map(read, cluster.urls.values()))


async def terms(client: Client, cluster: RealCluster) -> list[int]:
    return [(await client.status_of(url)).term for url in cluster.urls.values()]


async def use(cluster: RealCluster, size: Size) -> Counter[str]:
    """Run all clients. Returns the number of calls per outcome."""
    script = Path(__file__).with_name("many_clients.py")
    count = size.clients // size.processes
    programs = [
        await asyncio.create_subprocess_exec(
            *(sys.executable, str(script), ",".join(cluster.urls.values()), str(number * count), str(count)),
            *(str(size.seconds), str(size.pause_seconds)),
            stdout=asyncio.subprocess.PIPE,
        )
        for number in range(size.processes)
    ]
    outcomes: Counter[str] = Counter()
    try:
        for output, _ in await asyncio.gather(*(program.communicate() for program in programs)):
            outcomes.update(json.loads(output))
    finally:
        for program in programs:
            if program.returncode is None:
                program.kill()
    return outcomes


@pytest.mark.soak
@pytest.mark.timeout(Size().seconds + 900)
async def test_1000_clients_cause_no_election_no_unknown_outcome_and_no_memory_leak(tmp_path: Path) -> None:
    elections, growth = await run_clients(Size(), tmp_path)
    assert elections == 0
    assert growth <= MORE_MEMORY


@pytest.mark.soak
async def test_20_clients_get_their_answers(tmp_path: Path) -> None:
    """Memory does not settle within seconds, and a busy machine may cause an election."""
    await run_clients(SHORT, tmp_path)


async def run_clients(size: Size, folder: Path) -> tuple[int, float]:
    """Return the number of elections, and the largest factor by which the memory of a node has grown."""
    async with real_cluster(folder) as cluster, Client(list(cluster.urls.values()), timeout=30) as client:
        for name in cluster.urls:
            await cluster.caught_up(client, name)
        await fill(client, size.fill)
        print(f"with the keys: {told(memory(cluster))}")
        await fill_history(client, cluster, size.history)
        await asyncio.sleep(size.settle_seconds)
        before, terms_before = memory(cluster), await terms(client, cluster)
        print(f"before: {told(before)}")
        outcomes = await use(cluster, size)
        peak = memory(cluster, "VmHWM")
        await asyncio.sleep(size.settle_seconds)
        after, terms_after = memory(cluster), await terms(client, cluster)
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:8d} {outcome}")
    elections = max(terms_after) - min(terms_before)
    print(f"{elections} elections; at most {told(peak)}; after: {told(after)}")
    assert elections or not [outcome for outcome in outcomes if "unknown" in outcome]
    assert outcomes["write: done"], "the clients must have written"
    assert sum(outcomes.values()) > size.clients * size.seconds / 60, "the clients must have got answers"
    return elections, max(after[name] / before[name] for name in cluster.urls)
