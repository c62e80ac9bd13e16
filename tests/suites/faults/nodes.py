"""Real nodes as processes: started, killed, paused and restarted by a test, while recorded clients use them.

Every process started here is stopped by its pid, whatever happens. A trial ends with three checks: the recorded history
is linearizable, all nodes reach the same state, and no acknowledged write is missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from pathlib import Path
from types import TracebackType

from registers import Registers
from users import CLASS, Books, ClassUser, KeyUser

from raftkit_core.admin.client import Consistency
from raftkit_core.admin.status import NodeStatus
from raftkit_core.errors import RaftError
from raftkit_core.testing.linearizability import History, Report, judge
from raftkit_core.testing.linearizability.workload import Workload, header_of, record
from raftkit_core.testing.ports import free_ports
from raftkit_http import Client
from raftkit_http.client.base import HttpClusterClient

SETTLE_S = 60.0
"""Seconds that a repaired cluster may take until it serves and all nodes agree. Generous, for busy machines."""

STORAGE = os.environ.get("RAFTKIT_FAULTS_STORAGE", "segments:log")
"""The log storage of the nodes, unless a test names one."""
SETTINGS = """
[raft]
snapshot_policy = "logs:150"
max_in_snapshot_log_to_keep = 30
purge_batch_size = 1
"""
"""Thresholds small enough that snapshots are built, sent and installed while a test runs."""


class NodeDied(AssertionError):
    """A node that nobody killed has ended."""


class RealNode:
    """One node: its folder, its addresses, and its process while it has one."""

    def __init__(
        self, node_id: str, folder: Path, *, listen: str, peer: str, storage: str, machine: str, prefix: list[str]
    ) -> None:
        self.id = node_id
        self.folder = folder
        self.listen = listen
        self.peer = peer
        self.storage = storage
        self.machine = machine
        self.prefix = prefix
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
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKIT_")}
        if self.machine == CLASS:
            environment["PYTHONPATH"] = str(Path(__file__).parent)
        with self.log.open("ab") as log:
            self._log_bytes = log.tell()
            self.process = subprocess.Popen(
                [
                    *self.prefix,
                    *(self.python, "-m", "raftkit_cli", "node", "run", "-c", str(self.own_settings or settings)),
                    *("--id", self.id, "--cluster", "faults", "--data-dir", str(self.folder)),
                    *("--storage", self.storage, "--state-machine", self.machine),
                    *("--network", network),
                    *(("--initial-cluster", initial_cluster) if initial_cluster else ()),
                ],
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env=environment,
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
        storage: str = STORAGE,
        machine: str = "kv",
        settings: str = SETTINGS,
        folders: dict[str, Path] | None = None,
        listen: dict[str, str] | None = None,
        peer: dict[str, str] | None = None,
        prefix: Callable[[str], list[str]] = lambda _node_id: [],
    ) -> None:
        names = [f"n{number}" for number in range(1, count + 1)]
        if listen is None:
            listen = {name: f"http://127.0.0.1:{port}" for name, port in zip(names, free_ports(count), strict=True)}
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
        self.has_class = machine == CLASS
        self.books = Books()
        self._settings = folder / "raftkit.toml"
        self._settings.write_text(settings)
        self.counts: Counter[str] = Counter()
        """How often each fault was injected."""
        self.may_die: set[str] = set()
        """Nodes that are allowed to end by themselves just now."""

    def __enter__(self) -> RealCluster:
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
    def addresses(self) -> list[str]:
        return [node.listen for node in self.nodes.values()]

    def start(self, *node_ids: str, founders: Collection[str] | None = None) -> None:
        """Start these nodes, or all. ``founders`` begin the cluster (None: all nodes do); others wait to be added."""
        founders = self.nodes if founders is None else founders
        members = ",".join(f"{node_id}={self.nodes[node_id].peer}" for node_id in founders)
        for node_id in node_ids or self.nodes:
            self.nodes[node_id].start(members if node_id in founders else "", self._settings)

    def kill(self, node_id: str, *, counted_as: str = "kill -9") -> None:
        self.nodes[node_id].kill()
        self.counts[counted_as] += 1

    def pause(self, node_id: str) -> None:
        self.nodes[node_id].pause()
        self.counts["SIGSTOP"] += 1

    async def transfer(self, to: str) -> None:
        """Request a leadership transfer, without checking its outcome."""
        async with self.client() as client:
            with contextlib.suppress(RaftError):
                await client.transfer_leader(to)
        self.counts["hand-over"] += 1

    def mend(self) -> None:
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

    def client(self, number: int = 0, *, timeout: float = 2.0) -> HttpClusterClient:
        """A client that tries the ``number``-th node first."""
        first = number % len(self.addresses)
        return HttpClusterClient(self.addresses[first:] + self.addresses[:first], timeout=timeout)

    @contextlib.asynccontextmanager
    async def user(self, number: int = 0, *, in_session: bool = False) -> AsyncIterator[KeyUser | ClassUser]:
        """An application's client, on the direct connection. Every third one stays with the node that it tries first,
        so that followers forward writes and serve reads too."""
        first = number % len(self.addresses)
        addresses = self.addresses[first:] + self.addresses[:first]
        async with contextlib.AsyncExitStack() as stack:
            client = (
                Client(addresses, timeout=2.0) if number % 3 < 2 else Client(addresses[:1], timeout=2.0, discover=False)
            )
            writer = await stack.enter_async_context(client)
            if in_session:
                writer = await stack.enter_async_context(client.open_session(ttl=SETTLE_S, timeout=SETTLE_S))
            yield (ClassUser if self.has_class else KeyUser)(client, writer, self.books)

    async def until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + SETTLE_S
        while not condition():
            self.check_alive()
            assert time.monotonic() < deadline, f"not within {SETTLE_S} s: {what}"
            await asyncio.sleep(0.01)

    async def progress(self, writes: int) -> None:
        """Wait until the clients of a trial have got this many more acknowledgements."""
        wanted = self.books.acknowledged + writes
        await self.until(lambda: self.books.acknowledged >= wanted, f"{writes} more writes")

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

    async def serving(self, limit_s: float = SETTLE_S) -> float:
        """Wait until a write is answered; returns the seconds it took."""
        began = time.monotonic()
        async with self.user() as client:
            while True:
                self.check_alive()
                try:
                    await client.kv_put("serving", b"yes")
                except RaftError as error:
                    if time.monotonic() - began > limit_s:
                        raise AssertionError(f"no write is served within {limit_s} s: {error}") from error
                    await asyncio.sleep(0.1)
                else:
                    return time.monotonic() - began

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


Nemesis = Callable[[RealCluster, random.Random], Awaitable[None]]


class Trial:
    """The result of a trial."""

    def __init__(self, history: History, report: Report, applied: int, recovery_s: float) -> None:
        self.history = history
        self.report = report
        self.applied = applied
        self.recovery_s = recovery_s

    @property
    def acknowledged(self) -> int:
        """Number of acknowledged writes."""
        return sum(o.outcome == "ok" and o.kind != "get" for o in self.history.operations)


async def trial(
    cluster: RealCluster,
    nemesis: Nemesis,
    *,
    seed: int,
    keep: Path,
    clients: int = 5,
    keys: int = 4,
    consistency: Consistency = "linearizable",
    sessions: bool = False,
) -> Trial:
    """Run clients while ``nemesis`` injects faults. Then repair the cluster, and check history and final state.

    A history that fails the check is saved in ``keep``. With ``sessions``, every second client writes in a session, and
    so retries a write whose outcome is unknown.
    """
    chance = random.Random(seed)
    workload = Workload(
        prefix=f"t{seed}/",
        seed=seed,
        clients=clients,
        keys=keys,
        seconds=None,
        think_s_max=0.02,
        final_s=SETTLE_S,
        consistency=consistency,
    )
    history = History(header=header_of(workload))
    await cluster.serving()
    stop = asyncio.Event()

    def open_user(name: str) -> contextlib.AbstractAsyncContextManager[KeyUser | ClassUser]:
        number = int(name[1:])
        return cluster.user(number, in_session=sessions and number % 2 == 1)

    recording = asyncio.create_task(record(workload, open_user, history=history, stop=stop))
    try:
        await cluster.progress(1)
        await nemesis(cluster, chance)
        cluster.check_alive()
        cluster.mend()
        began = time.monotonic()
        await cluster.serving()
        recovery_s = time.monotonic() - began
        stop.set()
        await asyncio.wait_for(recording, 2 * SETTLE_S)
        status = await cluster.agreed()
        if cluster.has_class:
            async with Client(cluster.addresses, timeout=SETTLE_S) as client:
                cluster.books.check(await Registers(client).all_tickets())
        report = judge(history, search_all=True)
    except BaseException:
        history.save(keep / f"history-{seed}.jsonl")
        raise
    finally:
        stop.set()
        recording.cancel()
        await asyncio.gather(recording, return_exceptions=True)
    if not report.is_pass:
        history.save(keep / f"history-{seed}.jsonl")
    assert report.is_pass, f"{report}\n(kept in {keep / f'history-{seed}.jsonl'})"
    unread = {o.key for o in history.operations} - {
        o.key for o in history.operations if o.client == "final" and o.outcome == "ok"
    }
    assert not unread, f"never read at the end: {sorted(unread)}"
    return Trial(history, report, status.applied or 0, recovery_s)


def said(trial: Trial) -> str:
    counts = ", ".join(f"{count} {name}" for name, count in sorted(trial.report.outcomes.items()))
    return f"{trial.report.operations} operations ({counts}), {trial.acknowledged} changes acknowledged, 0 lost"


def others(cluster: RealCluster, *node_ids: str | None) -> list[str]:
    return [node_id for node_id in cluster.nodes if node_id not in node_ids]


async def pick_leader_first(cluster: RealCluster, chance: random.Random, candidates: Iterable[str]) -> str:
    """Pick a random node: the leader half of the time, if there is one."""
    names = list(candidates)
    leader = await cluster.leader() if chance.random() < 0.5 else None
    return leader if leader in names else chance.choice(names)
