"""1,000 clients write, list, watch, stop reading and vanish on a cluster of three real nodes, for ten minutes.

    uv run pytest -m soak tests/soak/test_1000_clients.py -n 0 -s
    MINUTES=1 CLIENTS=100 uv run pytest -m soak tests/soak/test_1000_clients.py -n 0 -s

Nothing fails meanwhile, so there must be no election and no write with an unknown outcome. Afterwards a node may keep a
fifth more memory than before: Python's allocator does not return a block of pages while one object in it lives. The
machine must have time for the clients: about one core.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections import Counter
from pathlib import Path

import aiohttp
import pytest
from ledger import say
from many_clients import KEYS, VALUE
from node_processes import Nodes, cluster

from raftkit_core.kv.watch import RING_ENTRIES
from raftkit_core.runtime.log_writer import TAIL_BYTES
from raftkit_core.types.kv import Put
from raftkit_http import Client

MINUTES = float(os.environ.get("MINUTES", "10"))
PROCESSES = 4
CLIENTS = int(os.environ.get("CLIENTS", "1000"))
FILL = TAIL_BYTES // len(VALUE)
"""Writes before the start, so that what a node always keeps in memory (the end of its log) is there."""
SETTLE_SECONDS = 45.0
MORE_MEMORY = 1.2


def memory(nodes: Nodes, field: str = "VmRSS") -> dict[str, float]:
    """MiB of each node; ``VmHWM`` is the most that it ever had."""
    found = {}
    for name, process in nodes.processes.items():
        lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
        found[name] = next(int(line.split()[1]) / 1024 for line in lines if line.startswith(f"{field}:"))
    return found


def told(sizes: dict[str, float]) -> str:
    return ", ".join(f"{name} {size:.0f}" for name, size in sizes.items()) + " MiB"


async def fill(client: Client) -> None:
    """Write the keys that the clients use."""
    for first in range(0, FILL, 1000):
        commands = [Put(f"key{number % KEYS:05d}", VALUE) for number in range(first, first + 1000)]
        for answer in await client.write_many(commands):
            if isinstance(answer, Exception):
                raise answer


async def fill_history(client: Client, nodes: Nodes) -> None:
    """Fill what nodes keep for watches with single writes, as the clients do: each takes more than one of a batch. A
    read from every node follows each write, because followers would otherwise apply several writes together."""

    async def read(url: str) -> None:
        async with http.get(f"{url}/v1/kv/key00000") as response:
            await response.read()

    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for number in range(RING_ENTRIES):
            await client.kv_put(f"key{number % KEYS:05d}", VALUE)
            await asyncio.gather(*map(read, nodes.urls.values()))


async def terms(client: Client, nodes: Nodes) -> list[int]:
    return [(await client.status_of(url)).term for url in nodes.urls.values()]


async def use(nodes: Nodes, seconds: float) -> Counter[str]:
    """Run all clients. Returns the number of calls per outcome."""
    script = Path(__file__).with_name("many_clients.py")
    count = CLIENTS // PROCESSES
    programs = [
        await asyncio.create_subprocess_exec(
            *(sys.executable, str(script), ",".join(nodes.urls.values()), str(number * count), str(count)),
            str(seconds),
            stdout=asyncio.subprocess.PIPE,
        )
        for number in range(PROCESSES)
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
@pytest.mark.timeout(60 * MINUTES + 900)
async def test_1000_clients_cause_no_election_no_unknown_outcome_and_no_memory_leak(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes, Client(list(nodes.urls.values()), timeout=30) as client:
        for name in nodes.urls:
            await nodes.caught_up(client, name)
        await fill(client)
        say(f"with the keys: {told(memory(nodes))}")
        await fill_history(client, nodes)
        await asyncio.sleep(SETTLE_SECONDS)
        before, terms_before = memory(nodes), await terms(client, nodes)
        say(f"before: {told(before)}")
        outcomes = await use(nodes, 60 * MINUTES)
        peak = memory(nodes, "VmHWM")
        await asyncio.sleep(SETTLE_SECONDS)
        after, terms_after = memory(nodes), await terms(client, nodes)
    for outcome, count in sorted(outcomes.items()):
        say(f"{count:8d} {outcome}")
    elections = max(terms_after) - min(terms_before)
    say(f"{elections} elections; at most {told(peak)}; after: {told(after)}")
    assert elections == 0
    assert not [outcome for outcome in outcomes if "unknown" in outcome]
    assert sum(outcomes.values()) > CLIENTS * MINUTES, "the clients must have got answers"
    assert all(after[name] <= MORE_MEMORY * before[name] for name in nodes.urls), (before, after)
