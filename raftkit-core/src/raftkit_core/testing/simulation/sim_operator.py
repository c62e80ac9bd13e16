"""The operator of a simulated cluster: restarts and upgrades nodes, changes the membership, and lets nodes rejoin that
lost their data.
"""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

from raftkit_core.errors import LevelMismatch, RaftError
from raftkit_core.node.raft import Raft
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.simulation.script import Disks, RuntimeAction, Weather
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.testing.simulation.sim_disk import member_of
from raftkit_core.testing.simulation.sim_machine import MakeOn
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import RemoveNodes


class Releases:
    """The release of the state machine that each node runs."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self.all: Sequence[MakeOn] = ()
        """All releases from the oldest on. Empty if the cluster runs another state machine; then nothing is
        upgraded."""
        self._of: dict[NodeId, int] = {}
        """Release by node, as an index into :attr:`all`. The default is 0."""

    def change(self, node: NodeId, kind: str, steps: int) -> None:
        """Choose another release for the next start of ``node``."""
        before = self._of.get(node, 0)
        after = before + steps if kind == "upgrade" else before - steps
        self._of[node] = min(max(after, 0), len(self.all) - 1)
        if self._of[node] != before:
            self._sim.trace.seen(f"release.{'newer' if kind == 'upgrade' else 'older'}")

    async def start(self, node: NodeId) -> None:
        """Start ``node`` with its release, or with the newest if its own is too old. Raises: the errors of
        :meth:`Raft.start`."""
        if not self.all:
            await self._sim.restart(node)
            return
        life = self._sim.processes.get(node)
        if life is not None and life.raft is not None and isinstance(life.raft.fatal, LevelMismatch):
            self.replace(node)
        try:
            await self._sim.restart(node, machine_on=self.all[self._of.get(node, 0)])
        except LevelMismatch:
            self.replace(node)
            await self._sim.restart(node, machine_on=self.all[-1])

    def replace(self, node: NodeId) -> None:
        """Give ``node`` the newest release, after its own release was refused as too old."""
        self._sim.trace.seen("release.refused")
        self._of[node] = len(self.all) - 1


class SimOperator:
    """Keeps a cluster running while faults happen, as a human operator would.

    ``weather`` and ``disks`` are the conditions of the network and of the disks between faults.
    """

    def __init__(self, sim: SimCluster, weather: Weather, disks: Disks) -> None:
        self.sim = sim
        self.weather = weather
        self.disks = disks
        self.releases = Releases(sim)
        self.tasks: dict[asyncio.Task[None], None] = {}
        self.lost: dict[NodeId, None] = {}
        """Nodes whose disk was erased or damaged, until they have rejoined."""
        self.copied: NodeId | None = None
        """The node for which a second process runs, or is about to run, on a copy of its disk.

        While this is set, the network and the disks have no faults.
        """
        self._delays = sim.stream("supervisor")
        self.supervise()

    def supervise(self) -> None:
        """Restart nodes that stop by themselves, from now on."""
        self.sim.on_end = self._restart_soon

    def calm_disks(self) -> None:
        """End all disk faults and restore the scenario's normal write latency.

        While a second process runs on a copy of a node's disk, use the short default latency of ``Disks`` instead.
        """
        usual = self.disks if self.copied is None else Disks(atomic=self.disks.atomic)
        for disk in self.sim.disks.values():
            disk.at_once, disk.latency, disk.atomic = usual.at_once, usual.latency, usual.atomic
            disk.hung = disk.full = False
            disk.failing = 0.0

    def set_weather(self) -> None:
        """Restore the scenario's normal network conditions.

        While a second process runs on a copy of a node's disk, use a network without faults instead.
        """
        usual = self.weather if self.copied is None else Weather()
        for name in usual.__struct_fields__:
            setattr(self.sim.hub.weather, name, getattr(usual, name))

    def spawn(self, work: Any, name: str) -> asyncio.Task[None]:
        task = self.sim.loop.create_task(work, name=name)
        self.tasks[task] = None
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self.tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.sim.oracle.breach("crash", task.get_name(), f"{type(error).__name__}: {error}")

    async def start(self, node: NodeId) -> None:
        """Start a node that is down or has stopped, if possible."""
        sim = self.sim
        if node in sim.running or (node in sim.processes and sim.processes[node].raft is None):
            return
        try:
            await self.releases.start(node)
        except RaftError as error:
            sim.trace.seen(f"start.{type(error).__name__}")

    def _restart_soon(self, node: NodeId) -> None:
        """Restart a node that has stopped, like a supervisor."""

        async def restart() -> None:
            await asyncio.sleep(self._delays.uniform(0.2, 2.0))
            if node in self.sim.processes and node not in self.sim.running:
                await self.start(node)
                if node not in self.sim.processes:
                    self._restart_soon(node)

        # If a node also runs on a copy of its disk, one of the two processes is meant to stop, so restart neither.
        if member_of(node) != self.copied:
            self.spawn(restart(), f"restart {node}")

    async def replace_store(self, node: NodeId) -> None:
        """Record that ``node`` has lost its data, and let it rejoin with an empty disk."""
        self.lost[node] = None
        await self.rejoin(node)

    async def rejoin(self, node: NodeId) -> None:
        """Bring back a node that lost its data, as the manual tells operators to.

        Start the node on an empty disk, remove it from the membership, add it as a learner, and promote it.
        """
        sim = self.sim
        # First let the node run on its disk as it is, so that the simulation also tests how it reacts to the damage.
        await self.start(node)
        await asyncio.sleep(0.5)
        sim.wipe(node)
        await self.start(node)
        for _ in range(20):
            leader = sim.leader_now()
            if leader is not None and leader != node and node in sim.running:
                raft = sim.raft(leader)
                try:
                    members = Inside(raft).engine.effective
                    bound = members.nodes.get(node)
                    if bound is not None and bound.store_id != sim.raft(node).store_id:
                        if node in members.voter_ids:
                            keep = [voter for voter in members.voter_ids if voter != node]
                            await raft.change_membership(keep, timeout=2)
                        if node in Inside(raft).engine.effective.nodes:
                            await raft.change_membership(RemoveNodes((node,)), timeout=2)
                    if node not in Inside(raft).engine.effective.nodes:
                        await raft.add_learner(node, sim.address(node), timeout=3)
                    if not self._has_joined(raft, node):
                        # The membership records the id of each member's storage, and the erased node has a new id. The
                        # node cannot vote until it has the membership entry with that id, so wait for that before
                        # promoting it.
                        sim.trace.seen("rejoin.waits")
                        await asyncio.sleep(0.3)
                        continue
                    await raft.change_membership({*Inside(raft).engine.effective.voter_ids, node}, timeout=3)
                    self.lost.pop(node, None)
                    sim.trace.seen("members.rejoined")
                    return
                except RaftError as error:
                    sim.trace.seen(f"rejoin.{type(error).__name__}")
                    if isinstance(error, LevelMismatch):
                        self.releases.replace(node)
                        sim.crash(node)
                        await self.start(node)
            await asyncio.sleep(0.3)

    def _has_joined(self, raft: Raft, node: NodeId) -> bool:
        """Whether the leader ``raft`` has replicated its latest membership entry to ``node``."""
        peer = (raft.metrics().value.replication or {}).get(node)
        return peer is not None and index_of(peer.matching) >= index_of(raft.metrics().value.membership.log_id)

    async def change_members(self, action: RuntimeAction, node: NodeId, random: Random) -> None:
        """Add, remove or replace members."""
        sim = self.sim
        leader = sim.leader_now()
        if leader is None:
            return
        raft = sim.raft(leader)
        try:
            members = Inside(raft).engine.effective
            absent = [each for each in sim.running if each not in members.nodes]
            if action.kind == "add" and absent:
                await raft.add_learner(absent[0], sim.address(absent[0]), blocking=False, timeout=5)
                sim.trace.seen("members.added")
            elif action.kind == "remove" and len(members.voter_ids) > 3:
                keep = [each for each in members.voter_ids if each != node][: len(members.voter_ids)]
                await raft.change_membership(keep or members.voter_ids, retain=random.random() < 0.5, timeout=5)
                sim.trace.seen("members.removed")
            elif action.kind == "swap":
                size = random.randint(min(3, len(members.nodes)), len(members.nodes))
                goal = random.sample(sorted(members.nodes), size)
                await raft.change_membership(goal, retain=True, timeout=5)
                sim.trace.seen("members.swapped")
            elif action.kind == "add" and members.learner_ids:
                learner = members.learner_ids[0]
                if Inside(raft).engine.effective.nodes[learner].store_id is not None and learner in sim.running:
                    await raft.change_membership({*members.voter_ids, learner}, timeout=5)
                    sim.trace.seen("members.promoted")
        except RaftError as error:
            sim.trace.seen(f"members.{type(error).__name__}")
