"""A class whose commands run on the leader, and steps for the tests of that mode."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from contextlib import asynccontextmanager

from raftkit_core import Replicated, command, query
from raftkit_core.replicated.leader.working_copy import WorkingCopy
from raftkit_core.testing.cluster import memory_cluster

RUNS = Counter()
"""How often each method has run, on any node."""


class Till(Replicated, name="till/1", run_on="leader"):
    count: int = 0
    tickets: list[str]
    data: dict[str, bytes]

    @command
    def sell(self) -> str:
        RUNS["sell"] += 1
        self.count += 1
        return uuid.uuid4().hex

    @command
    def issue(self) -> str:
        self.tickets.append(uuid.uuid4().hex)
        return self.tickets[-1]

    @command
    def store(self, key: str, size_bytes: int) -> None:
        self.count += 1
        self.data[key] = bytes(size_bytes)

    @command(frees_space=True)
    def clear(self) -> None:
        self.data.clear()

    @query
    def sold(self) -> int:
        return self.count

    @query
    def issued(self) -> list[str]:
        return self.tickets

    @query
    def keys(self) -> list[str]:
        return list(self.data)


def call(name, *args, of=Till):
    return of.__raftkit__.methods[name].call(args, {})


@asynccontextmanager
async def running(voters=3, machine=Till, **options):
    """A cluster, and its leader, which has a working copy."""
    async with memory_cluster(voters, machine=machine, **options) as cluster:
        leader = await cluster.leader()
        await asyncio.sleep(0.3)
        RUNS.clear()
        yield cluster, leader


class ProcessEnds(Exception):
    """Stands for a crash of the interpreter in a command, after :func:`allow_crashes`."""


def allow_crashes(monkeypatch):
    run = WorkingCopy.run

    def run_or_crash(copy, *arguments):
        effect = run(copy, *arguments)
        if copy.refusal is not None and copy.refusal.raised == "ProcessEnds":
            raise ProcessEnds
        return effect

    monkeypatch.setattr(WorkingCopy, "run", run_or_crash)


def followers(cluster, leader):
    return [raft for raft in cluster.rafts.values() if raft is not leader]


def last_index(raft):
    return raft.metrics().value.last_log_index


async def in_flight(cluster, leader, write):
    """Begin ``write``, and return its task when it is in the log and not yet committed."""
    cluster.hub.latency, before = 0.002, leader._core.engine.state.log.last_index
    task = asyncio.ensure_future(write)
    while leader._core.engine.state.log.last_index == before:  # noqa: ASYNC110
        await asyncio.sleep(0)
    return task


async def lead(cluster, node_id):
    if (leader := await cluster.leader()).id != node_id:
        await leader.transfer_leader(node_id)
    await asyncio.sleep(0.3)
    return cluster.raft(node_id)


async def everywhere(cluster, name, *args, of=Till):
    """The answer to a query, on which all running nodes must agree."""
    await asyncio.sleep(0.3)
    first, *others = [await getattr(of(raft, consistency="stale"), name)(*args) for raft in cluster.rafts.values()]
    assert others == [first] * len(others)
    return first


async def install(cluster, node_id, machine, **options):
    await cluster.stop(node_id)
    raft = await cluster.start(node_id, machine=machine, **options)
    await asyncio.sleep(0.5)
    return raft
