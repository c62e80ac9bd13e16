"""Recorded clients use a real cluster while a test injects faults.

A trial ends with three checks: the recorded history is linearizable, all nodes reach the same state, and no
acknowledged write is missing.
"""

import asyncio
import contextlib
import os
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

from real_cluster import SETTLE_S, RealCluster

from raftkit_core.admin.client import Consistency
from raftkit_core.errors import RaftError
from raftkit_core.testing.linearizability import History, Report, judge
from raftkit_core.testing.linearizability.workload import Workload, header_of, record
from raftkit_http import Client
from suites.faults.registers import Registers
from suites.faults.users import CLASS, Books, ClassUser, KeyUser

STORAGE = os.environ.get("RAFTKIT_FAULTS_STORAGE", "segments:log")
"""The log storage of the nodes, unless a test names one."""
SETTINGS = """
[raft]
snapshot_policy = "logs:150"
max_in_snapshot_log_to_keep = 30
purge_batch_size = 1
"""
"""Thresholds small enough that snapshots are built, sent and installed while a test runs."""


class TrialCluster(RealCluster):
    """A cluster with the users of a trial, who keep books of what was acknowledged."""

    def __init__(self, folder: Path, count: int = 3, **options: Any) -> None:
        super().__init__(folder, count, **{"storage": STORAGE, "machine": "kv", "settings": SETTINGS} | options)
        self.has_class = options.get("machine") == CLASS
        self.books = Books()
        if self.has_class:
            for node in self.nodes.values():
                node.environment["PYTHONPATH"] = str(Path(__file__).parents[2])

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

    async def progress(self, writes: int) -> None:
        """Wait until the clients of a trial have got this many more acknowledgements."""
        wanted = self.books.acknowledged + writes
        await self.until(lambda: self.books.acknowledged >= wanted, f"{writes} more writes")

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


Nemesis = Callable[[TrialCluster, random.Random], Awaitable[None]]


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
    cluster: TrialCluster,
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
        cluster.repair()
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


def others(cluster: TrialCluster, *node_ids: str | None) -> list[str]:
    return [node_id for node_id in cluster.nodes if node_id not in node_ids]


async def pick_leader_first(cluster: TrialCluster, chance: random.Random, candidates: Iterable[str]) -> str:
    """Pick a random node: the leader half of the time, if there is one."""
    names = list(candidates)
    leader = await cluster.leader() if chance.random() < 0.5 else None
    return leader if leader in names else chance.choice(names)
