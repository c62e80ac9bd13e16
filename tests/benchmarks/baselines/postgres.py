"""A PostgreSQL primary with two standbys. A commit is on the disks of two of the three servers, as in raftkit."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkit_core.testing.ports import free_ports

from ..cluster import until
from ..measure import cpu_seconds

if TYPE_CHECKING:
    import asyncpg

SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 200
synchronous_standby_names = 'ANY 1 (p1, p2)'
shared_buffers = 256MB
jit = off
# The queue is empty whenever it is analysed, so the planner would choose to scan it.
enable_seqscan = off
enable_bitmapscan = off
"""
IS_DURABLE = (
    "SELECT count(*) = 2 AND current_setting('fsync') = 'on' AND current_setting('synchronous_commit') = 'on'"
    " FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'"
)


def programs() -> Path | None:
    """The folder of the server's programs, which Debian keeps off the ``PATH``."""
    found = shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    return None if found is None else Path(found).resolve().parent


class Postgres:
    """``stack`` ends the servers and connections."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkit-bench-")))
        self._options: dict[str, Any] = {"cwd": self._folder, "stdout": subprocess.DEVNULL}
        if os.getuid() == 0:  # PostgreSQL does not run as root
            shutil.chown(self._folder, "nobody")
            self._options |= {"user": "nobody", "extra_groups": []}
        self.ports = free_ports(3)
        self._servers: list[subprocess.Popen] = []

    async def start(self) -> None:
        self._run("initdb", "-D", "p0", "-U", "postgres", "-A", "trust", "--locale=C", "-E", "UTF8", "--no-sync")
        (self._folder / "p0/postgresql.auto.conf").write_text(SETTINGS)
        self._serve("p0", self.ports[0])
        self.admin = await self.connect(self.ports[0])
        for name, port in zip(("p1", "p2"), self.ports[1:], strict=True):
            source = f"host=127.0.0.1 port={self.ports[0]} user=postgres application_name={name}"
            self._run("pg_basebackup", "-d", source, "-D", name, "-R", "-c", "fast", "--no-sync", "-C", "-S", name)
            self._serve(name, port)
        await until(self.is_durable)

    def _run(self, program: str, *arguments: str) -> None:
        subprocess.run([programs() / program, *arguments], check=True, **self._options)

    def _serve(self, name: str, port: int) -> None:
        command = [programs() / "postgres", "-D", name, "-p", str(port)]
        server = subprocess.Popen(command, stderr=subprocess.DEVNULL, **self._options)
        self._servers.append(server)
        self._stack.callback(server.wait)
        self._stack.callback(server.send_signal, signal.SIGQUIT)

    async def connect(self, port: int, schema: str = "public") -> asyncpg.Connection:
        import asyncpg

        async def connected() -> asyncpg.Connection | None:
            assert all(server.poll() is None for server in self._servers), "a PostgreSQL server has ended"
            options = {"user": "postgres", "password": "", "ssl": False, "server_settings": {"search_path": schema}}
            with suppress(OSError, asyncpg.CannotConnectNowError):
                return await asyncpg.connect(host="127.0.0.1", port=port, **options)

        connection = await until(connected)
        self._stack.callback(connection.terminate)
        return connection

    async def is_durable(self) -> bool:
        return await self.admin.fetchval(IS_DURABLE)

    async def tidy(self, schema: str) -> None:
        """Vacuum between the turns, so that this work does not count."""
        assert await self.is_durable(), "a standby has left"
        await self.admin.execute(f"VACUUM (TRUNCATE off) {schema}.bookings, {schema}.requests, {schema}.tickets")
        await asyncio.sleep(0.05)  # the standbys replay it

    def cpu_seconds(self) -> float:
        """The CPU time of the servers and their child processes, including those that have ended."""
        servers = {server.pid for server in self._servers}
        total = 0.0
        for file in Path("/proc").glob("[0-9]*/stat"):
            pid = int(file.parent.name)
            with suppress(OSError):
                fields = file.read_text().rpartition(")")[2].split()
                if pid in servers or int(fields[1]) in servers:
                    total += cpu_seconds([pid]) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        return total


@asynccontextmanager
async def postgres_cluster() -> AsyncIterator[Postgres]:
    async with AsyncExitStack() as stack:
        cluster = Postgres(stack)
        await cluster.start()
        yield cluster
