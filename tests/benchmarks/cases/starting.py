"""What a start costs: of a follower with a long log, and of a command in a shell."""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import msgspec

from ..cluster import RaftkitCluster, raftkit_cluster
from ..measure import Contender, Row, Sample, measure
from . import processes
from .snapshots import all_applied

NO_SNAPSHOTS = "no snapshots"
DEFAULT = "default policy"
RESTARTS = (
    (NO_SNAPSHOTS, 1, {"type": "Never"}),
    (DEFAULT, 1, {"type": "LogBytesSinceLast"}),
    (f"{DEFAULT}, four times as many writes", 4, {"type": "LogBytesSinceLast"}),
    ("a snapshot every 30,000 entries", 1, {"type": "LogsSinceLast", "count": 30_000}),
)
"""Name, multiple of the writes, and snapshot policy."""


async def follower_restart(writes: int, progress: Callable[[str], None]) -> AsyncIterator[list[Row]]:
    """From the start of a killed follower's process to its first linearizable read."""
    setting = msgspec.structs.replace(processes.in_leader_setting("sqlite", 100, 0), client="in the follower's loop")
    contenders = []
    async with AsyncExitStack() as stack:
        for name, times, policy in RESTARTS:
            cluster = await stack.enter_async_context(raftkit_cluster("sqlite", snapshot_policy=policy))
            order = {"do": "fill", "first": 0, "count": times * writes, "payload": 100, "keys": 1000, "batch": 1000}
            await cluster.workers[await cluster.leader()].ask(order, timeout=400)
            leader = await cluster.leader()
            await all_applied(cluster, leader)
            follower = next(node for node in cluster.workers if node != leader)
            status = await cluster.workers[follower].ask({"do": "status"})
            contenders.append(
                Contender(
                    name=name,
                    setting=setting,
                    run=partial(_restart, cluster, follower),
                    unit="s",
                    against=None if name == NO_SNAPSHOTS else NO_SNAPSHOTS,
                    note=f"{status['applied'] - status['snapshot']:,} entries behind the snapshot",
                )
            )
        yield await measure(f"a follower's first answer after {writes:,} writes and a restart", contenders, 3, progress)


async def _restart(cluster: RaftkitCluster, node_id: str) -> Sample:
    cluster.workers[node_id].kill()
    await cluster.workers[node_id].process.wait()
    started = time.perf_counter()
    await (await cluster.start(node_id)).ask({"do": "read once"})
    return Sample(time.perf_counter() - started)


async def shell_command(runs: int, progress: Callable[[str], None]) -> AsyncIterator[list[Row]]:
    """CPU time of ``raftkit kv get``, beside a Python that only imports the libraries it needs."""
    setting = msgspec.structs.replace(processes.in_leader_setting("sqlite", 100, 0), client="a new process")
    async with raftkit_cluster("sqlite") as cluster:
        leader = await cluster.leader()
        await cluster.workers[leader].ask({"do": "try write"})
        raftkit = str(Path(sys.executable).with_name("raftkit"))
        get = partial(_cpu_of, cluster.folder, raftkit, "kv", "get", "key", "-e", cluster.addresses[leader])
        imports = partial(_cpu_of, cluster.folder, sys.executable, "-c", "import aiohttp, click, msgspec, pluggy")
        libraries = Contender(name="importing its libraries", setting=setting, run=imports, unit="s of CPU")
        ours = msgspec.structs.replace(libraries, name="raftkit kv get", run=get, against=libraries.name)
        yield await measure("a command in a shell", [ours, libraries], runs, progress)


async def _cpu_of(config_dir: Path, *command: str) -> Sample:
    # Installed packages have their bytecode: let the first run write it.
    env = os.environ | {"PYTHONDONTWRITEBYTECODE": "", "RAFTKIT_CONFIG_DIR": str(config_dir)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    process = await asyncio.create_subprocess_exec(*command, env=env, stdout=asyncio.subprocess.DEVNULL)
    assert await process.wait() == 0, command
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return Sample(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
