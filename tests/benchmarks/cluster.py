"""Clusters of three processes: of ``raftkit node run``, or of programs that embed a node."""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from raftkit_core.errors import RaftError
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client

TESTS = Path(__file__).resolve().parents[1]
RAFTKIT = str(Path(sys.executable).with_name("raftkit"))
LIMIT_SECONDS = 180


async def until[T](find: Callable[[], Awaitable[T | None]]) -> T:
    """The first true result of ``find``, which may fail to connect meanwhile. Raises: TimeoutError."""
    async with asyncio.timeout(LIMIT_SECONDS):
        while True:
            try:
                if found := await find():
                    return found
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(0.05)


async def get(url: str) -> str:
    async with aiohttp.ClientSession(raise_for_status=True) as http, http.get(url) as response:
        return await response.text()


async def kill(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()


def addresses(count: int = 3) -> dict[str, str]:
    return {f"n{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(free_ports(count), 1)}


class Servers:
    """Nodes of ``raftkit node run`` with ``flags``, and otherwise its defaults. ``program`` is what Python runs as
    ``raftkit``, and ``environment`` has additional variables for it."""

    def __init__(
        self, folder: Path, flags: tuple[str, ...], program: tuple[str, ...], environment: dict[str, str] | None
    ) -> None:
        self.folder = folder
        self.urls = addresses()
        self.processes: dict[str, asyncio.subprocess.Process] = {}
        self._flags = flags
        self._command = (sys.executable, *program, "node", "run")
        self.environment = os.environ | (environment or {})

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self.processes.values()]

    def client(self, url: str, *, discover: bool = True) -> Client:
        return Client([url], discover=discover, **self.credentials())

    def credentials(self) -> dict[str, str]:
        return {}

    def own_flags(self, node_id: str) -> list[str]:
        return []

    async def start(self, node_id: str) -> None:
        members = ",".join(f"{name}={url}" for name, url in self.urls.items())
        flags = ["--id", node_id, "--network", self.urls[node_id], "--initial-cluster", members, *self._flags]
        flags += self.own_flags(node_id)
        nowhere = asyncio.subprocess.DEVNULL
        self.processes[node_id] = await asyncio.create_subprocess_exec(
            *self._command, *flags, cwd=self.folder, env=self.environment, stdout=nowhere, stderr=nowhere
        )

    async def leader(self) -> str:
        """The URL of the leader, once all nodes are ready and agree on it."""

        async def agreed() -> str | None:
            for url in self.urls.values():
                await get(f"{url}/readyz")
            nodes = [json.loads(await get(f"{url}/v1/leader"))["data"]["node"] for url in self.urls.values()]
            seen = {node and node["peer"] for node in nodes}
            return seen.pop() if len(seen) == 1 else None

        return await until(agreed)

    async def follower(self) -> str:
        leader = await self.leader()
        return next(url for url in self.urls.values() if url != leader)


class SecuredServers(Servers):
    """Nodes that use TLS among each other and with clients, and demand a token."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.urls = {name: url.replace("http:", "https:") for name, url in self.urls.items()}
        for command in (("certs", "dev", *self.urls), ("token", "new", "app", "--role", "write")):
            subprocess.run([RAFTKIT, *command], cwd=self.folder, check=True, capture_output=True)

    def credentials(self) -> dict[str, str]:
        return {"ca": str(self.folder / "certs/ca.pem"), "token": (self.folder / "app.token").read_text().strip()}

    def own_flags(self, node_id: str) -> list[str]:
        files = {
            "ca": "certs/ca.pem",
            "cert": f"certs/{node_id}.pem",
            "key": f"certs/{node_id}.key",
            "tokens": "tokens",
        }
        lines = "".join(f'{name} = "{path}"\n' for name, path in files.items())
        (self.folder / f"{node_id}.toml").write_text(f"[security]\n{lines}")
        return ["-c", f"{node_id}.toml"]

    async def leader(self) -> str:
        async def known() -> str | None:
            with suppress(RaftError):
                async with self.client(self.urls["n1"]) as client:
                    return self.urls.get((await client.status()).leader)

        return await until(known)


@asynccontextmanager
async def raftkit_servers(
    *flags: str,
    program: tuple[str, ...] = (RAFTKIT,),
    environment: dict[str, str] | None = None,
    kind: type[Servers] = Servers,
) -> AsyncIterator[Servers]:
    with tempfile.TemporaryDirectory(prefix="raftkit-bench-") as folder:
        servers = kind(Path(folder), flags, program, environment)
        try:
            for node_id in servers.urls:
                await servers.start(node_id)
            await servers.leader()
            yield servers
        finally:
            for process in servers.processes.values():
                await kill(process)


class Program:
    """A module of this package as a process that answers each line of JSON with one. See :func:`answer_requests`."""

    def __init__(self, module: str, environment: dict[str, str] | None = None, /, **arguments: Any) -> None:
        self._environment = os.environ | (environment or {})
        self._command = [sys.executable, "-m", f"benchmarks.{module}", json.dumps(arguments)]

    async def start(self) -> None:
        pipe = asyncio.subprocess.PIPE
        self.process = await asyncio.create_subprocess_exec(
            *self._command, cwd=TESTS, env=self._environment, stdin=pipe, stdout=pipe
        )

    async def ask(self, method: str, **arguments: Any) -> Any:
        self.process.stdin.write(json.dumps([method, arguments]).encode() + b"\n")
        line = await asyncio.wait_for(self.process.stdout.readline(), LIMIT_SECONDS)
        if not line:
            raise RuntimeError(f"{self._command} has ended")
        return json.loads(line)

    async def kill(self) -> None:
        await kill(self.process)


@asynccontextmanager
async def running(*programs: Program) -> AsyncIterator[tuple[Program, ...]]:
    async with AsyncExitStack() as stack:
        for program in programs:
            await program.start()
            stack.push_async_callback(program.kill)
        yield programs


async def leader_of(programs: tuple[Program, ...]) -> Program:
    async def leading() -> Program | None:
        found = [program for program in programs if await program.ask("is_leader")]
        return found[0] if len(found) == 1 else None

    return await until(leading)


async def answer_requests(target: object) -> None:
    """The other end of :class:`Program`: call the methods of ``target`` until standard input ends."""
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while line := await lines.readline():
        method, arguments = json.loads(line)
        print(json.dumps(await getattr(target, method)(**arguments)), flush=True)
