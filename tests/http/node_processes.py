"""A cluster of three real nodes on this machine."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftkit_core.errors import RaftError
from raftkit_core.testing.cluster import outcome
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

STOP_SECONDS = 10.0


class Nodes:
    """Processes of ``raftkit node run``, each with a folder and a log file. ``settings`` is their ``raftkit.toml``."""

    def __init__(self, folder: Path, settings: str = "") -> None:
        self.folder = folder
        self.settings = folder / "raftkit.toml"
        self.settings.write_text(settings)
        self.urls = {
            name: f"http://127.0.0.1:{port}" for name, port in zip(("n1", "n2", "n3"), free_ports(3), strict=True)
        }
        self.processes: dict[str, asyncio.subprocess.Process] = {}

    async def start(self, name: str) -> None:
        everyone = ",".join(f"{node}={url}" for node, url in self.urls.items())
        arguments = ["node", "run", "--id", name, "--data-dir", str(self.folder / name), "--network", self.urls[name]]
        if "[storage]" not in self.settings.read_text():
            arguments += ["--storage", "segments:log"]
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "raftkit_cli",
                *arguments,
                "-c",
                str(self.settings),
                "--initial-cluster",
                everyone,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
            )

    async def stop(self, name: str) -> float:
        """Stop a node with SIGTERM, and return the seconds until it exited."""
        process = self.processes.pop(name)
        started = time.monotonic()
        process.send_signal(signal.SIGTERM)
        code = await asyncio.wait_for(process.wait(), STOP_SECONDS)
        assert code == 0, (self.folder / f"{name}.log").read_text()
        return time.monotonic() - started

    async def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        await process.wait()

    async def caught_up(self, client: Client, name: str) -> None:
        """Wait until ``name`` knows a running leader, and has applied all but at most 50 of its committed entries."""
        async with asyncio.timeout(60):
            while True:
                status = await outcome(client.status_of(self.urls[name]))
                leader = None if isinstance(status, RaftError) else status.leader
                if leader in self.processes:
                    told = await outcome(client.status_of(self.urls[str(leader)]))
                    if not isinstance(told, RaftError) and (status.applied or 0) >= (told.committed or 0) - 50:
                        return
                await asyncio.sleep(0.05)


@asynccontextmanager
async def cluster(folder: Path, settings: str = "") -> AsyncIterator[Nodes]:
    nodes = Nodes(folder, settings)
    try:
        for name in nodes.urls:
            await nodes.start(name)
        yield nodes
    finally:
        for process in nodes.processes.values():
            if process.returncode is None:
                process.kill()
        for process in nodes.processes.values():
            await process.wait()
