"""Faults that are injected into real nodes while clients use them. Each can be passed to ``trial``."""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftkit_core.testing.ports import free_ports
from suites.faults.fuse_disk import FuseDisk
from suites.faults.tcp_proxy import Links, Proxy, owner_among
from suites.faults.trials import TrialCluster, others, pick_leader_first

# --- processes ------------------------------------------------------------------------------------------------------


async def recovered(cluster: TrialCluster, chance: random.Random) -> None:
    """Wait until all nodes work again, so that the next fault has acknowledged writes to lose."""
    await cluster.started()
    await cluster.progress(chance.randint(10, 60))


async def pick_victims(cluster: TrialCluster, chance: random.Random, turn: int) -> list[str]:
    """In turns: one node, all nodes, and a majority. The first is the leader at least half of the time."""
    count = [1, len(cluster.nodes), len(cluster.nodes) // 2 + 1][turn % 3]
    first = await pick_leader_first(cluster, chance, cluster.nodes)
    return [first, *chance.sample(others(cluster, first), count - 1)]


async def kills(cluster: TrialCluster, chance: random.Random, *, rounds: int = 8) -> None:
    """Kill nodes and start them again. In every fourth round, one is killed once more while it recovers."""
    for turn in range(rounds):
        await recovered(cluster, chance)
        victims = await pick_victims(cluster, chance, turn)
        for victim in victims:
            cluster.kill(victim)
        if len(victims) == 1:
            await cluster.progress(chance.choice([0, 20, 150]))  # after the most, it needs a snapshot
        cluster.start(*victims)
        if turn % 4 == 3:
            await cluster.until(cluster.nodes[victims[0]].has_begun, "the start")
            await asyncio.sleep(chance.uniform(0.0, 0.3))
            cluster.kill(victims[0])
            cluster.start(victims[0])


async def pauses(cluster: TrialCluster, chance: random.Random, *, rounds: int = 6) -> None:
    """Pause nodes for less and for more than a lease and an election. A resumed leader must not serve stale reads."""
    for _ in range(rounds):
        await asyncio.sleep(chance.uniform(0.2, 0.8))
        victim = await pick_leader_first(cluster, chance, cluster.nodes)
        cluster.pause(victim)
        await asyncio.sleep(chance.choice([0.3, 0.8, 2.5]))
        cluster.nodes[victim].resume()


async def transfers(cluster: TrialCluster, chance: random.Random, *, rounds: int = 6) -> None:
    """Transfer the leadership. Half of the time, kill the old or the new leader at once."""
    for _ in range(rounds):
        await asyncio.sleep(chance.uniform(0.2, 0.8))
        before, to = await cluster.leader(), chance.choice(list(cluster.nodes))
        await cluster.transfer(to)
        if chance.random() < 0.5:
            victim = chance.choice([to, before or to])
            cluster.kill(victim)
            await asyncio.sleep(chance.uniform(0.0, 1.0))
            cluster.start(victim)


# --- disks ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def fuse_disks(folder: Path, count: int) -> Iterator[dict[str, FuseDisk]]:
    """A disk whose power can be cut under every node."""
    with contextlib.ExitStack() as stack:
        yield {
            name: stack.enter_context(FuseDisk(folder / f"{name}-below", folder / f"{name}-disk"))
            for name in (f"n{number}" for number in range(1, count + 1))
        }


@contextlib.contextmanager
def slow_syncs(pid: int, milliseconds: int) -> Iterator[None]:
    """Delay each sync of the process. A slow ``FuseDisk`` would also delay every other call meanwhile."""
    delay = f"inject=fsync,fdatasync:delay_exit={milliseconds * 1000}"
    with subprocess.Popen(["strace", "-qqf", "-o", os.devnull, "-e", delay, "-p", str(pid)]) as tracer:
        try:
            yield
        finally:
            tracer.terminate()


class PowerCuts:
    """Cuts the power of one node, of all nodes, and of a majority. This kills the process and discards unsynced data.

    With ``after_kills``, the victims are first killed, one of them just before a sync, and started again. They then
    find data that is not durable, and must not rely on it when the power fails.
    """

    def __init__(
        self, disks: dict[str, FuseDisk], rounds: int, *, always_all: bool = False, after_kills: bool = False
    ) -> None:
        self._disks = disks
        self._rounds = rounds
        self._always_all = always_all
        self._after_kills = after_kills

    async def __call__(self, cluster: TrialCluster, chance: random.Random) -> None:
        for turn in range(self._rounds):
            await recovered(cluster, chance)
            victims = list(cluster.nodes) if self._always_all else await pick_victims(cluster, chance, turn)
            if self._after_kills:
                await self._kill_and_restart(cluster, victims, chance.choice(["fsync", "fsyncdir"]))
                await cluster.progress(chance.choice([0, 10]))
            for victim in victims:
                cluster.kill(victim, counted_as="power cut")
            await asyncio.gather(
                *(asyncio.to_thread(self._disks[victim].lose_power, names=chance.random() < 0.75) for victim in victims)
            )
            cluster.start(*victims)

    async def _kill_and_restart(self, cluster: TrialCluster, victims: list[str], call: str) -> None:
        first = cluster.nodes[victims[0]]
        cluster.may_die.add(first.id)
        self._disks[first.id].ask(f"kill {first.process.pid} before {call}")
        await cluster.until(lambda: first.exit_code is not None, f"a call of {call}")
        assert first.exit_code == -signal.SIGKILL, first.tail()
        for victim in victims:
            cluster.kill(victim)
        cluster.repair()
        await cluster.started()


# --- links ----------------------------------------------------------------------------------------------------------

LinkNemesis = Callable[[Links, TrialCluster, random.Random, int], Awaitable[None]]


@asynccontextmanager
async def proxied(folder: Path, count: int = 3, machine: str = "kv") -> AsyncIterator[tuple[TrialCluster, Links]]:
    """A running cluster whose members reach each other through proxies. Clients connect directly."""
    ports = free_ports(2 * count)
    names = [f"n{number}" for number in range(1, count + 1)]
    listen = {name: f"http://127.0.0.1:{port}" for name, port in zip(names, ports[:count], strict=True)}
    peer = {name: f"http://127.0.0.1:{port}" for name, port in zip(names, ports[count:], strict=True)}
    with TrialCluster(folder, count, machine=machine, listen=listen, peer=peer) as cluster:

        def pids() -> dict[str, int]:
            return {node.id: node.process.pid for node in cluster.nodes.values() if node.process is not None}

        links = Links(owner_among(pids))
        proxies = [Proxy(links, name, port) for name, port in zip(names, ports[:count], strict=True)]
        for proxy, port in zip(proxies, ports[count:], strict=True):
            await proxy.start(port)
        try:
            cluster.start()
            yield cluster, links
        finally:
            for proxy in proxies:
                await proxy.close()


async def slow(links: Links, cluster: TrialCluster, chance: random.Random, rounds: int) -> None:
    """Delay each direction by between about a heartbeat interval and an election timeout."""
    for _ in range(rounds):
        for source in cluster.nodes:
            for target in others(cluster, source):
                longest = chance.choice([0.0, 0.02, 0.15, 0.6])
                links.link(source, target).delay_s = (longest / 4, longest)
        cluster.counts["slow links"] += 1
        await asyncio.sleep(2)


async def one_way(links: Links, cluster: TrialCluster, chance: random.Random, rounds: int) -> None:
    """Cut links one way, so that a node can send but not receive, or the reverse."""
    for turn in range(rounds):
        victim = await pick_leader_first(cluster, chance, cluster.nodes)
        for other in others(cluster, victim):
            links.hold(*((victim, other) if turn % 2 == 0 else (other, victim)))
        cluster.counts["one-way cut"] += 1
        await asyncio.sleep(2)
        links.heal()
        await asyncio.sleep(0.7)


async def partitions(links: Links, cluster: TrialCluster, chance: random.Random, rounds: int) -> None:
    """Isolate the leader, and break open connections."""
    for _ in range(rounds):
        victim = await pick_leader_first(cluster, chance, cluster.nodes)
        links.isolate(victim, others(cluster, victim))
        cluster.counts["partition"] += 1
        await asyncio.sleep(chance.uniform(1.2, 2.5))
        links.heal()
        links.cut(chance.choice(list(cluster.nodes)))
        await asyncio.sleep(0.7)


async def repeats(links: Links, cluster: TrialCluster, chance: random.Random, rounds: int) -> None:
    """Every third frame arrives twice, and sometimes late."""
    for source in cluster.nodes:
        for target in others(cluster, source):
            links.link(source, target).repeat = 0.3
            links.link(source, target).delay_s = (0.0, 0.03)
    for _ in range(rounds):
        await asyncio.sleep(1.5)
        links.cut(chance.choice(list(cluster.nodes)))
    assert links.repeated > 12 * rounds, "nothing was repeated: have peers another protocol now?"
    cluster.counts["repeated frame"] += links.repeated


async def garbles(links: Links, cluster: TrialCluster, chance: random.Random, rounds: int) -> None:
    """Garble one frame in twenty. A garbled frame must close its connection and do no other harm."""
    for source in cluster.nodes:
        for target in others(cluster, source):
            links.link(source, target).garble = 0.05
    for _ in range(rounds):
        await asyncio.sleep(1.5)
        links.cut(chance.choice(list(cluster.nodes)))
    assert links.garbled > 5 * (rounds - 1), "nothing was garbled: have peers another protocol now?"
    cluster.counts["garbled frame"] += links.garbled


def on(links: Links, nemesis: LinkNemesis, rounds: int = 4) -> Callable[[TrialCluster, random.Random], Awaitable[None]]:
    """Adapt ``nemesis`` for ``trial``, and heal the links afterwards."""

    async def break_links(cluster: TrialCluster, chance: random.Random) -> None:
        await cluster.until(lambda: {("n1", "n2"), ("n2", "n1")} <= set(links.links), "the proxy knows who dials")
        await nemesis(links, cluster, chance, rounds)
        links.heal()

    return break_links
