"""A cluster in memory whose nodes are started with ``join``, for the tests of autopilot."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from msgspec.structs import replace

from raftkit_core import AutopilotPolicy, Config, Raft
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.memory import MemoryNetworkFactory
from raftkit_core.storage.memory import MemoryDisk, MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.testing.cluster import MemoryCluster
from raftkit_core.types.autopilot import AutopilotStatus
from raftkit_core.types.membership import Membership

POLICY = AutopilotPolicy(3, ("n*",), stable_after_ms=2000, replace_after_ms=8000, forget_after_ms=30_000)
CONFIG = Config(heartbeat_interval_ms=240)
"""Few heartbeats, so that long virtual times are cheap."""


class Piloted(MemoryCluster):
    """The seed ``db`` resolves to every node that was ever started. ``zones`` has one letter for each of n1, n2, …"""

    def __init__(self, zones: str = "", **options: Any) -> None:
        super().__init__(**{"config": CONFIG, **options})
        self.zones = {f"n{number}": zone for number, zone in enumerate(zones, 1)}
        self.seed = self.address("db").peer
        self.hub.names["db"] = []

    async def join(self, *node_ids: str, **tags: str) -> None:
        for node_id in node_ids:
            self.hub.names["db"].append(node_id)
            zone = {"zone": self.zones[node_id]} if node_id in self.zones else {}
            await self.start(node_id, join=[self.seed], tags=zone | tags)

    async def found(self, *node_ids: str) -> None:
        """Start ``node_ids`` and initialize them, as ``raftkit cluster init --discover`` does."""
        await self.join(*node_ids)
        first = self.raft(node_ids[0])
        await first.initialize({each.id: each.node for each in await first.admin.discover(self.seed) if each.id})
        await self.leader(*node_ids)

    async def join_at(self, address: str, node_id: str, disk: MemoryDisk | None = None, **options: Any) -> Raft:
        """Start a process with the id ``node_id`` at another address, by default on an empty disk."""
        disk = MemoryDisk(address) if disk is None else disk
        self.rafts[address] = await Raft.start(
            node_id,
            storage=MemoryLogStorage(disk),
            snapshots=MemorySnapshotStorage(disk),
            state_machine=KvStateMachine(),
            network=MemoryNetworkFactory(self.name, address),
            **{"config": self.config, "clock": self.clock, "entropy": Random(address), "join": [self.seed], **options},
        )
        return self.rafts[address]

    async def lose_disk(self, node_id: str) -> None:
        await self.kill(node_id)
        self.wipe(node_id)
        await self.join(node_id)

    @property
    def newest(self) -> Raft:
        """The running node with the newest log."""
        return max(self.rafts.values(), key=lambda raft: (raft.metrics().value.applied_index or 0, raft.is_leader))

    @property
    def membership(self) -> Membership:
        return self.newest.metrics().value.committed_membership.membership

    @property
    def follower(self) -> str:
        return max(voter for voter in self.membership.voter_ids if not self.raft(voter).is_leader)

    async def pilot(self, **changes: Any) -> AutopilotStatus:
        return await self.newest.set_autopilot(replace(POLICY, **changes))

    async def report(self) -> AutopilotStatus:
        return await self.newest.admin.autopilot_status()

    async def until(self, look: Callable[[], object], seconds: float = 40) -> None:
        for _ in range(int(seconds * 10)):
            if look():
                return
            await asyncio.sleep(0.1)
        joining = {node_id: raft.joining for node_id, raft in self.rafts.items()}
        raise AssertionError(f"not reached: {self.membership}, {joining}, {self.steps()}")

    async def becomes(self, voters: str, learners: str = "") -> None:
        """Wait for exactly these members, given as ids with spaces between them."""
        wanted = ((tuple(sorted(voters.split())),), tuple(sorted(learners.split())))
        await self.until(lambda: (self.membership.configs, self.membership.learner_ids) == wanted)

    async def stays(self, seconds: float) -> None:
        """Check that the membership does not change for ``seconds``."""
        before = self.newest.metrics().value.membership
        await asyncio.sleep(seconds)
        assert self.newest.metrics().value.membership == before

    async def refusal(self, raft: Raft) -> str:
        await self.until(lambda: "refuses it" in (raft.joining or ""))
        return raft.joining or ""

    def steps(self) -> list[str]:
        """The steps that the running nodes have reported, oldest first, each as ``rule): reason``."""
        events = sorted((event.at_ms, event.number, event.message) for r in self.rafts.values() for event in r.events())
        return [text.partition("(")[2] for _, _, text in events if "takes a step" in text]

    def rules(self) -> list[str]:
        return [step.partition(")")[0] for step in self.steps()]


@asynccontextmanager
async def piloted(nodes: int = 3, *, voters: int = 3, zones: str = "", **options: Any) -> AsyncIterator[Piloted]:
    """Found a cluster of n1 to n3, turn autopilot on, and let further nodes join until all are stable."""
    cluster = Piloted(zones, **options)
    try:
        if nodes:
            await cluster.found("n1", "n2", "n3")
            await cluster.pilot(voters=voters)
            await cluster.join(*(f"n{number}" for number in range(4, nodes + 1)))
            await cluster.until(lambda: all(raft.joining is None for raft in cluster.rafts.values()))
            await asyncio.sleep(3 if nodes > 3 else 0)
        yield cluster
    finally:
        await cluster.close()
