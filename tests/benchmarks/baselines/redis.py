"""Redis servers: one with its defaults, or three that sync every write."""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from redis.asyncio import Redis
from redis.exceptions import ConnectionError

from raftkit_core.testing.ports import free_ports

from ..cluster import kill, until

SYNCED = "--appendonly", "yes", "--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"


@asynccontextmanager
async def servers(replicas: int) -> AsyncIterator[tuple[Redis, list[int]]]:
    """Give a client of the primary, and the ids of all processes."""
    ports, pids = free_ports(1 + replicas), []
    async with AsyncExitStack() as stack:
        for port in ports:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkit-bench-"))
            flags = ["--bind", "127.0.0.1", "--port", str(port), "--dir", folder, *(SYNCED if replicas else ())]
            flags += [] if port == ports[0] else ["--replicaof", "127.0.0.1", str(ports[0])]
            process = await asyncio.create_subprocess_exec("redis-server", *flags, stdout=asyncio.subprocess.DEVNULL)
            stack.push_async_callback(kill, process)
            pids.append(process.pid)
        client = await stack.enter_async_context(Redis(host="127.0.0.1", port=ports[0], socket_timeout=60))

        async def is_ready() -> bool:
            with suppress(ConnectionError):
                return str(await client.info("replication")).count("online") == replicas
            return False

        await until(is_ready)
        yield client, pids
