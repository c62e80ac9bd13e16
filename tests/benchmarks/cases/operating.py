"""A cluster of ``raftkit node run``: what its options give, what it costs when idle, and how it recovers."""

import asyncio
import random
import time
from contextlib import suppress
from functools import partial

from raftkit_core.errors import RaftError
from raftkit_http import Client

from ..cluster import LIMIT_SECONDS, RAFTKIT, SecuredServers, Servers, kill, raftkit_servers
from ..measure import VALUE, Pace, Row, figure, resident_mib, share_of_a_core, with_checkpoints
from .beside_etcd import ALONE, LOADS, with_clients

FAILOVER = "from `kill -9` of the leader to a client's next acknowledged write"
IDLE = "CPU of an idle node"


class Unwaiting(Servers):
    def own_flags(self, node_id: str) -> list[str]:
        (self.folder / f"{node_id}.toml").write_text("[raft]\nsync_wait_ms = 0\n")
        return ["-c", f"{node_id}.toml"]


async def choices(pace: Pace) -> list[Row]:
    def write(client: Client) -> object:
        return client.kv_put("k", VALUE)

    storage = ("--storage", pace.storage)
    async with (
        raftkit_servers(*storage) as usual,
        raftkit_servers(*storage, kind=SecuredServers) as secured,
        raftkit_servers(*storage, "--loop", "asyncio") as plain,
        raftkit_servers(*storage, kind=Unwaiting) as unwaiting,
    ):
        clusters = {
            "defaults": usual,
            "TLS and a token": secured,
            "nodes on asyncio": plain,
            "`sync_wait_ms = 0`": unwaiting,
        }
        rows = []
        for load in LOADS:
            writers = {who: partial(with_clients, servers, load, write) for who, servers in clusters.items()}
            rows += await with_checkpoints(f"durable writes: {load.name}", writers, pace)
        readers = {
            f"`{name}`": partial(with_clients, usual, ALONE, partial(Client.kv_get, key="k", consistency=name))
            for name in ("linearizable", "lease", "stale")
        }
        return rows + await with_checkpoints(f"reads: {ALONE.name}", readers, pace)


async def operating(pace: Pace) -> list[Row]:
    async with raftkit_servers("--storage", pace.storage) as servers, Client(list(servers.urls.values())) as client:
        await asyncio.sleep(1)
        idle = figure(IDLE, "% of a core", await share_of_a_core(servers.pids, pace.idle_seconds))
        memory = figure("memory of an empty node", "MiB", resident_mib(servers.pids) / 3)
        await client.kv_put("k", VALUE)
        _writes_bytecode, *commands = [await shell_command(servers) for _ in range(pace.runs + 1)]
        chance = random.Random(1)
        failovers = [await _failover(servers, client, chance.uniform(0.2, 0.3)) for _ in range(pace.kills)]
    return [figure(FAILOVER, "s", *failovers), idle, memory, figure("`raftkit kv get` in a shell", "s", *commands)]


async def shell_command(servers: Servers) -> float:
    command = [RAFTKIT, "kv", "get", "k", "-e", await servers.leader()]
    variables = servers.environment | {"PYTHONDONTWRITEBYTECODE": "", "RAFTKIT_CONFIG_DIR": str(servers.folder)}
    began = time.perf_counter()
    process = await asyncio.create_subprocess_exec(*command, env=variables, stdout=asyncio.subprocess.DEVNULL)
    assert await process.wait() == 0, command
    return time.perf_counter() - began


async def _failover(servers: Servers, client: Client, delay: float) -> float:
    """``delay`` moves the kill between two heartbeats. The killed node is started again."""
    leader = await servers.leader()
    (victim,) = [name for name, url in servers.urls.items() if url == leader]
    await client.kv_put("k", VALUE)
    await asyncio.sleep(delay)
    began = time.perf_counter()
    await kill(servers.processes[victim])
    async with asyncio.timeout(LIMIT_SECONDS):
        while True:
            with suppress(RaftError):  # the outcome of a write that was sent to the killed node is unknown
                await client.kv_put("k", VALUE)
                break
    seconds = time.perf_counter() - began
    await servers.start(victim)
    return seconds
