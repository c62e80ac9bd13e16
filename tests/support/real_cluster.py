"""A cluster of ``raftkit node run`` processes, which a test starts, kills, pauses and restarts.

Every process started here is stopped by its pid, whatever happens.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import RaftError
from raftkit_core.testing.cluster import outcome
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client
from raftkit_http.client.base import HttpClusterClient

STOP_S = 10.0
SETTLE_S = 60.0
"""Seconds that a repaired cluster may take until it serves and all nodes agree. Generous, for busy machines."""


class NodeDied(AssertionError):
    """A node that nobody killed has ended."""


class RealNode:
    """One node: its folder, its addresses, and its process while it has one."""

    def __init__(
        self,
        node_id: str,
        folder: Path,
        *,
        listen: str,
        peer: str,
        storage: str | None,
        machine: str | None,
        prefix: list[str],
    ) -> None:
        self.id = node_id
        self.folder = folder
        self.listen = listen
        self.peer = peer
        self.storage = storage
        self.machine = machine
        self.prefix = prefix
        self.environment: dict[str, str] = {}
        self.python = sys.executable
        """The interpreter, and so the raftkit version, that the node runs from its next start on."""
        self.own_settings: Path | None = None
        """A settings file that this node reads instead of the cluster's."""
        self.log = folder.parent / f"{folder.name}.log"
        self._log_bytes = 0
        """Size of the log file when the process started."""
        self.process: subprocess.Popen[bytes] | None = None
        self.is_paused = False

    def start(self, initial_cluster: str, settings: Path) -> None:
        """Start the node's process. If ``initial_cluster`` is empty, the node waits until a cluster adds it."""
        assert self.process is None, f"{self.id} runs already"
        options = "insecure=true" if not self.listen.startswith("http://127.") else ""
        if self.peer != self.listen:
            options = "&".join([f"advertise={self.peer}", *([options] if options else [])])
        network = f"{self.listen}?{options}" if options else self.listen
        with self.log.open("ab") as log:
            self._log_bytes = log.tell()
            self.process = subprocess.Popen(
                [
                    *self.prefix,
                    *(self.python, "-m", "raftkit_cli", "node", "run", "-c", str(self.own_settings or settings)),
                    *("--id", self.id, "--data-dir", str(self.folder)),
                    *(("--storage", self.storage) if self.storage else ()),
                    *(("--state-machine", self.machine) if self.machine else ()),
                    *("--network", network),
                    *(("--initial-cluster", initial_cluster) if initial_cluster else ()),
                ],
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env=os.environ | self.environment,
                cwd=settings.parent,
            )
        self.is_paused = False

    async def stop(self, limit_s: float = 30.0) -> None:
        """Send SIGTERM, and wait until the node has shut down cleanly."""
        process, self.process = self.process, None
        assert process is not None, f"{self.id} does not run"
        try:
            process.terminate()
            code = await asyncio.to_thread(process.wait, limit_s)
        finally:
            process.kill()
        is_early = not self.has_begun() and code in (-signal.SIGTERM, 128 + signal.SIGTERM)
        assert code == 0 or is_early, f"{self.id} ended with {code}:\n{self.tail()}"

    def has_begun(self) -> bool:
        """Whether the last process has finished its imports, and has begun to start the node."""
        return b" starting: " in self.log.read_bytes()[self._log_bytes :]

    def kill(self) -> None:
        """kill -9, and wait until it is gone."""
        process, self.process = self.process, None
        if process is not None:
            process.kill()
            process.wait(10)
        self.is_paused = False

    def pause(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)
        self.is_paused = True

    def resume(self) -> None:
        if self.process is not None and self.is_paused:
            self.process.send_signal(signal.SIGCONT)
        self.is_paused = False

    @property
    def exit_code(self) -> int | None:
        """The exit status of a node that ended by itself. None while the node runs, or if the test killed it."""
        return None if self.process is None else self.process.poll()

    def tail(self, lines: int = 25) -> str:
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-lines:])


class RealCluster:
    """Nodes ``n1`` … on loopback, or wherever ``listen`` and ``peer`` put them. Nothing runs until :meth:`start`."""

    def __init__(
        self,
        folder: Path,
        count: int = 3,
        *,
        storage: str | None = None,
        machine: str | None = None,
        settings: str = "",
        folders: dict[str, Path] | None = None,
        listen: dict[str, str] | None = None,
        peer: dict[str, str] | None = None,
        prefix: Callable[[str], list[str]] = lambda _node_id: [],
    ) -> None:
        names = [f"n{number}" for number in range(1, count + 1)]
        if listen is None:
            listen = {name: f"http://127.0.0.1:{port}" for name, port in zip(names, free_ports(count), strict=True)}
        self.folder = folder
        self.nodes = {
            name: RealNode(
                name,
                (folders or {}).get(name, folder / name),
                listen=listen[name],
                peer=(peer or listen)[name],
                storage=storage,
                machine=machine,
                prefix=prefix(name),
            )
            for name in names
        }
        for node in self.nodes.values():
            node.log = folder / f"{node.id}.log"  # not on a disk that fails
        self._settings = folder / "raftkit.toml"
        self._settings.write_text(settings)
        self.counts: Counter[str] = Counter()
        """How often each fault was injected."""
        self.may_die: set[str] = set()
        """Nodes that are allowed to end by themselves just now."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for node in self.nodes.values():
            node.kill()
        if error is not None:
            for node in self.nodes.values():
                print(f"--- the last lines of {node.id} ---\n{node.tail()}")

    @property
    def urls(self) -> dict[str, str]:
        return {node.id: node.listen for node in self.nodes.values()}

    @property
    def addresses(self) -> list[str]:
        return list(self.urls.values())

    def start(self, *node_ids: str, founders: Collection[str] | None = None) -> None:
        """Start these nodes, or all. ``founders`` begin the cluster (None: all nodes do); others wait to be added."""
        founders = self.nodes if founders is None else founders
        members = ",".join(f"{node_id}={self.nodes[node_id].peer}" for node_id in founders)
        for node_id in node_ids or self.nodes:
            self.nodes[node_id].start(members if node_id in founders else "", self._settings)

    async def stop(self, node_id: str) -> float:
        """Stop a node that serves, and return the seconds until it exited."""
        assert self.nodes[node_id].has_begun()
        began = time.monotonic()
        await self.nodes[node_id].stop(STOP_S)
        return time.monotonic() - began

    def kill(self, *node_ids: str, counted_as: str = "kill -9") -> None:
        for node_id in node_ids:
            self.nodes[node_id].kill()
            self.counts[counted_as] += 1

    def wipe(self, node_id: str) -> None:
        shutil.rmtree(self.nodes[node_id].folder)

    def pause(self, node_id: str) -> None:
        self.nodes[node_id].pause()
        self.counts["SIGSTOP"] += 1

    async def transfer(self, to: str) -> None:
        """Request a leadership transfer, without checking its outcome."""
        async with self.client() as client:
            with contextlib.suppress(RaftError):
                await client.transfer_leader(to)
        self.counts["leadership transfer"] += 1

    def repair(self) -> None:
        """Make all nodes run again."""
        for node in self.nodes.values():
            node.resume()
            if node.exit_code is not None and node.id in self.may_die:
                node.kill()
            if node.process is None:
                self.start(node.id)
        self.may_die.clear()

    def check_alive(self) -> None:
        """Raises: NodeDied."""
        for node in self.nodes.values():
            if node.exit_code is not None and node.id not in self.may_die:
                raise NodeDied(f"{node.id} ended by itself with {node.exit_code}:\n{node.tail()}")

    # --- asking -----------------------------------------------------------------------------------------------------

    def command(self, *words: str, code: int = 0) -> Any:
        """Run ``raftkit`` in the cluster's folder, and return the ``data`` or the ``error`` of its JSON document."""
        command = [sys.executable, "-m", "raftkit_cli", *words, "--json"]
        done = subprocess.run(command, capture_output=True, text=True, cwd=self.folder, timeout=60, check=False)
        assert done.returncode == code, (words, done.returncode, done.stdout, done.stderr)
        return json.loads(done.stdout)["error" if code else "data"]

    def at(self, node_id: str, *words: str, code: int = 0) -> Any:
        return self.command("-e", self.urls[node_id], *words, code=code)

    def client(self, number: int = 0, *, timeout: float = 2.0) -> HttpClusterClient:
        """A client that tries the ``number``-th node first."""
        first = number % len(self.addresses)
        return HttpClusterClient(self.addresses[first:] + self.addresses[:first], timeout=timeout)

    async def until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + SETTLE_S
        while not condition():
            self.check_alive()
            assert time.monotonic() < deadline, f"not within {SETTLE_S} s: {what}"
            await asyncio.sleep(0.01)

    async def started(self) -> None:
        """Wait until every node has opened its store and answers."""
        async with asyncio.timeout(SETTLE_S):
            while len(await self.statuses()) < len(self.nodes):
                self.check_alive()
                await asyncio.sleep(0.1)

    async def statuses(self, *, digest: bool = False) -> dict[str, NodeStatus]:
        """What every node that answers says about itself."""

        async def ask(client: HttpClusterClient, node: RealNode) -> NodeStatus | None:
            try:
                return await client.status_of(node.listen, digest=digest)
            except RaftError:
                return None

        async with self.client(timeout=SETTLE_S / 2 if digest else 2.0) as client:  # a digest reads the whole state
            answers = await asyncio.gather(*(ask(client, node) for node in self.nodes.values()))
        return {answer.id: answer for answer in answers if answer is not None}

    async def leader(self) -> str | None:
        """Who leads, as far as the nodes that answer know."""
        answers = await self.statuses()
        leading = [answer for answer in answers.values() if answer.role == "leader"]
        return max(leading, key=lambda answer: answer.term).id if leading else None

    async def caught_up(self, client: Client, name: str) -> None:
        """Wait until ``name`` knows a running leader, and has applied all but at most 50 of its committed entries."""
        async with asyncio.timeout(SETTLE_S):
            while True:
                status = await outcome(client.status_of(self.urls[name]))
                leader = None if isinstance(status, RaftError) else status.leader
                if leader in self.nodes and self.nodes[leader].process:
                    told = await outcome(client.status_of(self.urls[str(leader)]))
                    if not isinstance(told, RaftError) and (status.applied or 0) >= (told.committed or 0) - 50:
                        return
                await asyncio.sleep(0.05)

    async def agreed(self, limit_s: float = SETTLE_S) -> NodeStatus:
        """Wait until all nodes hold one state at one index."""
        deadline = time.monotonic() + limit_s
        while True:
            self.check_alive()
            seen = await self.statuses(digest=True)
            states = {(status.applied, status.digest) for status in seen.values()}
            if len(seen) == len(self.nodes) and len(states) == 1:
                return next(iter(seen.values()))
            by_index: dict[int | None, set[str | None]] = {}
            for status in seen.values():
                by_index.setdefault(status.applied, set()).add(status.digest)
            if time.monotonic() > deadline:
                raise AssertionError(f"the nodes do not agree within {limit_s} s: {states}, by index {by_index}")
            await asyncio.sleep(0.2)


@contextlib.asynccontextmanager
async def real_cluster(folder: Path, settings: str = "") -> AsyncIterator[RealCluster]:
    """Start three nodes whose ``raftkit.toml`` is ``settings``. Their default storage is the segment log."""
    with RealCluster(folder, storage=None if "[storage]" in settings else "segments:log", settings=settings) as cluster:
        cluster.start()
        yield cluster
