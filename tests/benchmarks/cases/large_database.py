"""Three nodes with 1 GiB in ``sqlite-kv``: disk, memory and a start, after a backup and after a member's absence."""

import asyncio
import os
import re
from pathlib import Path

from ..cluster import RAFTKIT, Servers, kill, raftkit_servers
from ..measure import FULL, Pace, Row, figure

VALUE = os.urandom(64 * 1024)
CALLERS = 8


async def large_database(pace: Pace) -> list[Row]:
    keys = 2**30 // len(VALUE) * pace.keys // FULL.keys
    async with raftkit_servers("--storage", pace.storage, "--state-machine", "sqlite-kv") as servers:
        await _write(servers, keys, keys)
        leader = await servers.leader()
        node = next(name for name, url in servers.urls.items() if url != leader)
        words = ["-q", "-e", leader, "snapshot", "save", "-", "--node", node]
        saving = await asyncio.create_subprocess_exec(RAFTKIT, *words, stdout=asyncio.subprocess.DEVNULL)
        assert await saving.wait() == 0
        await _write(servers, keys * 5 // 4, keys)
        [database] = servers.folder.glob(f"**/{node}/**/kv.db")
        size_bytes = database.stat().st_size
        used = sum(path.stat().st_size for path in database.parent.rglob("*") if path.suffix != ".seg")
        peaks = [_counter(pid, "status", "VmHWM") for pid in servers.pids]

        await kill(servers.processes[node])
        await servers.start(node)
        await servers.leader()
        read = _counter(servers.processes[node].pid, "io", "rchar")

        await kill(servers.processes[node])
        await _write(servers, keys // 5, keys, leader)
        await servers.start(node)
        await servers.leader()
        async with servers.client(leader) as client:
            received = (await client.status_of(servers.urls[node])).snapshot_size_bytes
        peaks += [_counter(pid, "status", "VmHWM") for pid in servers.pids]
    return [
        figure("the database", "MiB", size_bytes / 2**20),
        figure(
            "disk without the log, once writes have gone on after a backup",
            "% of the database",
            100 * used / size_bytes,
        ),
        figure(
            "read by the start of a killed node, with Python's own files", "% of the database", 100 * read / size_bytes
        ),
        figure("snapshot for a member that has missed a fifth of the data", "MiB", received / 2**20),
        figure("peak memory of any node", "MiB", max(peaks) / 1024),
    ]


async def _write(servers: Servers, count: int, keys: int, url: str | None = None) -> None:
    async def call(first: int) -> None:
        for number in range(first, count, CALLERS):
            await session.kv_put(f"key/{number % keys}", VALUE, timeout=120)

    async with servers.client(url or await servers.leader()) as client, client.open_session() as session:
        await asyncio.gather(*map(call, range(CALLERS)))


def _counter(pid: int, file: str, name: str) -> int:
    return int(re.search(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text())[1])
