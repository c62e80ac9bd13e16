"""The nodes of a simulated cluster and their faults: partitions, crashes, pauses, damaged and copied disks."""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from random import Random
from typing import Any

from raftkit_core.config import Config
from raftkit_core.engine.progress import ProgressState
from raftkit_core.errors import WaitTimeout
from raftkit_core.node.raft import Raft
from raftkit_core.replicated.machine import MachineChoice
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.testing.simulation.sim_disk import SimDisk, copy_of, member_of, with_flipped_bit
from raftkit_core.testing.simulation.sim_environment import SimEnvironment
from raftkit_core.testing.simulation.sim_machine import without_files
from raftkit_core.testing.simulation.sim_processes import SimProcesses
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.session import DEFAULT_TTL_MS

EVENTUALLY_POLL_SECONDS = 0.02
"""Interval in virtual seconds at which :meth:`SimCluster.eventually` checks its condition."""
STOPS_WITHIN = 10
"""If two processes run on copies of one node's disk, one of them must stop (S32) within this multiple of (lease +
largest election timeout).
"""


class SimCluster(SimEnvironment):
    """Simulated nodes, with methods that inject faults.

    ``storage`` and ``machine`` make the log storage and the state machine of a node from its disk.
    """

    def __init__(
        self,
        seed: int,
        ids: Iterable[NodeId],
        config: Config,
        *,
        voters: list[NodeId],
        storage: Callable[[SimDisk], RaftLogStorage],
        machine: Callable[[SimDisk], RaftStateMachine],
    ) -> None:
        super().__init__(seed, ids, config)
        self.voters = voters
        """The voters that the cluster begins with."""
        self.session_ttl_ms = DEFAULT_TTL_MS
        """Time to live of sessions that clients open from now on."""
        self.processes = SimProcesses(self, storage=storage, machine=machine)
        self.copies = SimCopies(self)
        self.is_closed = False

    @abstractmethod
    async def start(self) -> None:
        """Start every node and initialize the cluster, unless that was done before."""

    # --- nodes ------------------------------------------------------------------------------------------------------

    def raft(self, node_id: NodeId) -> Raft:
        """A running node. Raises: KeyError if it is down."""
        raft = self.processes[node_id].raft
        if raft is None:
            raise KeyError(node_id)
        return raft

    def inside(self, node_id: NodeId) -> Inside:
        """Return read-only access to the internal state of a running node. Raises: KeyError if it is down."""
        return Inside(self.raft(node_id))

    def machine(self, node_id: NodeId) -> RaftStateMachine:
        return self.processes[node_id].machine.machine

    @property
    def running(self) -> list[NodeId]:
        """Nodes that are up, including paused ones."""
        return [node_id for node_id in self.ids if self.is_up(node_id)]

    def is_up(self, process: str) -> bool:
        """Whether ``process`` is running. It is a node id, or the name of a second process on a copy of a disk."""
        life = self.processes.get(process)
        return life is not None and life.is_up

    def is_paused(self, node_id: NodeId) -> bool:
        return self.loop.is_frozen(node_id)

    def effective(self, node_id: NodeId) -> StoredMembership:
        process = self.processes.get(node_id)
        if process is not None and process.raft is not None:
            return Inside(process.raft).engine.state.membership.effective
        return StoredMembership()

    # --- faults -------------------------------------------------------------------------------------------------------

    def partition(self, *sides: Iterable[NodeId], silent: bool = True) -> None:
        """Lose all messages between the groups of nodes. If ``silent``, calls time out; otherwise they fail at once."""
        groups = [set(side) for side in sides]
        self.trace.event("fault", "", ("partition", [sorted(side) for side in groups]))
        self.hub.partition(*groups, silent=silent)

    def isolate(self, node_id: NodeId, *, silent: bool = True) -> None:
        self.trace.event("fault", node_id, "isolate")
        self.hub.isolate(node_id, silent=silent)

    def cut(self, src: NodeId, dst: NodeId, *, silent: bool = True) -> None:
        """Lose all messages from ``src`` to ``dst``."""
        self.trace.event("fault", src, ("cut", dst))
        self.hub.cut(src, dst, silent=silent)

    def hold(self, src: NodeId, dst: NodeId) -> None:
        """Delay all requests and responses from ``src`` to ``dst`` until :meth:`heal` delivers them."""
        self.trace.event("fault", src, ("hold", dst))
        self.hub.hold(src, dst)

    def heal(self) -> None:
        """End all partitions and cuts, and deliver held messages."""
        self.trace.event("fault", "", "heal")
        self.hub.heal()
        self.hub.release()

    def crash(self, node_id: NodeId, *, reset: bool = True) -> None:
        """Kill ``node_id``. Unsynced writes are lost.

        If ``reset`` is false, its peers do not learn that the connections broke, as after a power loss.
        """
        self.trace.event("fault", node_id, "crash")
        lost = self.disk(node_id).lost_parts
        self.processes.end(node_id, reset=reset)
        if self.disk(node_id).lost_parts > lost:
            self.trace.seen("disk.unsynced_lost")

    async def restart(
        self,
        node_id: NodeId,
        *,
        machine: MachineChoice | None = None,
        machine_on: Callable[[SimDisk], RaftStateMachine] | None = None,
    ) -> Raft:
        """Start ``node_id`` on its disk; kill it first if it runs. ``machine`` or ``machine_on`` sets the release of
        the state machine that it runs from now on."""
        if node_id in self.processes:
            self.crash(node_id)
        if machine is not None:
            self.processes.releases[node_id] = without_files(machine)
        elif machine_on is not None:
            self.processes.releases[node_id] = machine_on
        self.trace.event("fault", node_id, "restart")
        return await self.processes.start(node_id)

    def wipe(self, node_id: NodeId) -> None:
        """Replace the disk of ``node_id`` by an empty one; kill the node first if it runs."""
        if node_id in self.processes:
            self.crash(node_id)
        self.trace.event("fault", node_id, "wipe")
        self.wiped[node_id] = None
        before = self.disks.pop(node_id)
        disk = self.disk(node_id)
        disk.random = before.random
        disk.at_once, disk.latency, disk.atomic = before.at_once, before.latency, before.atomic

    def damage(self, node_id: NodeId, random: Random | None = None) -> str:
        """Change one bit on the disk of ``node_id``. Returns what was damaged, such as "vote" or "entry"."""
        kind = _damage(self.disk(node_id), self.stream(f"damage/{node_id}") if random is None else random)
        self.trace.event("fault", node_id, ("damage", kind))
        self.trace.seen(f"damaged.{kind}")
        return kind

    async def copy(self, node_id: NodeId, image: dict[str, Any] | None = None, *, takes_address: bool = False) -> Raft:
        """Start a second process of ``node_id`` on a copy of its disk, or on an earlier ``image``.

        Its name is ``copy_of(node_id)``. It has its own address. With ``takes_address`` it has the node's address, and
        only existing connections reach the original. Raises: the errors of :meth:`Raft.start`.
        """
        return await self.copies.start(node_id, image, takes_address=takes_address)

    def pause(self, node_id: NodeId) -> None:
        """Stop ``node_id`` like SIGSTOP. Its clock continues."""
        self.trace.event("fault", node_id, "pause")
        self.loop.freeze(node_id)

    def resume(self, node_id: NodeId) -> None:
        self.trace.event("fault", node_id, "resume")
        self.loop.thaw(node_id)

    # --- inspecting and waiting ---------------------------------------------------------------------------------------

    def leader_now(self) -> NodeId | None:
        """The node that leads and can reach a quorum that follows it, or None."""
        up = {node_id: self.inside(node_id).engine for node_id in self.running if not self.is_paused(node_id)}
        leaders = [node_id for node_id, engine in up.items() if engine.is_leader]
        for leader in sorted(leaders, key=lambda node_id: up[node_id].vote.leader_id, reverse=True):
            engine = up[leader]
            followers = [
                node_id
                for node_id, other in up.items()
                if other.known_leader == leader
                and other.vote == engine.vote
                and self.hub.fault(leader, node_id) is None
                and self.hub.fault(node_id, leader) is None
            ]
            if engine.effective.is_quorum(followers):
                return leader
        return None

    def agreed(self, among: Iterable[NodeId] | None = None) -> NodeId | None:
        """The leader, if all members (or those in ``among``) have applied its whole log. Otherwise None."""
        leader = self.leader_now()
        if leader is None:
            return None
        engine = self.inside(leader).engine
        last = engine.state.last_log_id
        if engine.state.committed != last:
            return None
        up = self.running
        for node_id in self.ids if among is None else among:
            if node_id in engine.effective.nodes and (node_id not in up or self.inside(node_id).applied != last):
                return None
        return leader

    async def eventually(self, look: Callable[[], Any], what: str, timeout: float = 30.0) -> Any:
        """Wait until ``look`` returns a true value, and return that. Raises: WaitTimeout."""
        deadline = self.now + timeout
        while not (found := look()):
            if self.now >= deadline:
                raise WaitTimeout(f"{what} did not come within {timeout:g} s: {self.describe()}")
            await asyncio.sleep(EVENTUALLY_POLL_SECONDS)
        return found

    def describe(self) -> str:
        """The state of every node as text."""
        lines = []
        for node_id in self.ids:
            life = self.processes.get(node_id)
            if life is None or life.raft is None:
                lines.append(f"{node_id} is down")
                continue
            inside = Inside(life.raft)
            state = inside.engine.state
            lines.append(
                f"{node_id} {'(paused) ' if self.is_paused(node_id) else ''}{state.server_state.value} {state.vote}"
                f" last {state.last_log_id} committed {state.committed} applied {inside.applied}"
                + (f" ended by {life.raft.fatal}" if life.raft.fatal is not None else "")
            )
        return "; ".join(lines)

    def require_unbroken(self) -> None:
        """Raise InvariantBroken for the first violated rule, if any rule was violated."""
        if self.oracle.breaches:
            raise InvariantBroken(f"{self.oracle.breaches[0]} (seed {self.seed})")


class SimCopies:
    """Manages copies of nodes. A copy is a second process on a copy of a node's disk. Each node has at most one."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim

    @property
    def existing(self) -> list[NodeId]:
        """The nodes whose disk has been copied for a second process, whether that process is running or not."""
        return [node_id for node_id in self._sim.ids if copy_of(node_id) in self._sim.disks]

    @property
    def up(self) -> list[str]:
        """The names of the second processes that are running on copied disks."""
        return [copy_of(node_id) for node_id in self._sim.ids if self._sim.is_up(copy_of(node_id))]

    async def start(self, node_id: NodeId, image: dict[str, Any] | None, *, takes_address: bool) -> Raft:
        """Start a second process of ``node_id`` on a copy of its disk, or on the earlier disk contents ``image``.

        Raises: the errors of :meth:`Raft.start`, after removing the copy again.
        """
        sim = self._sim
        process = copy_of(node_id)
        assert process not in sim.disks, f"{node_id} has a copy already"
        sim.trace.event("fault", node_id, ("copy", takes_address))
        image = sim.disk(node_id).image() if image is None else image
        origin, disk = sim.disk(node_id), sim.disk(process)
        disk.at_once, disk.latency, disk.atomic = origin.at_once, origin.latency, origin.atomic
        disk.put_back(image)
        sim.oracle.copied(node_id, process)
        if takes_address:
            self._sim.redirected[node_id] = None
            sim.hub.serving.pop(node_id, None)  # existing connections still reach the original
        try:
            return await sim.processes.start(process)
        except BaseException:
            self._forget(node_id)
            raise

    async def settle(self, node_id: NodeId) -> bool:
        """End the fault in which a second process runs under the node's id, on a copy of the node's disk.

        Safety rule S32 says that one of the two processes must stop, since both could vote as the same node. Wait for
        that, let the other process go on as the node, and return True. If that process lacks entries that the node had
        acknowledged, the cluster rejects it too. Then wipe the node's disk and return False: the node must rejoin.
        """
        sim = self._sim
        copy = copy_of(node_id)
        config = sim.config
        limit = STOPS_WITHIN * (config.leader_lease_ms + config.election_timeout_max_ms) / 1000
        try:
            await sim.eventually(lambda: not (sim.is_up(copy) and sim.is_up(node_id)), "one process", limit)
        except WaitTimeout:
            if not sim.effective(node_id).membership.is_voter(node_id):
                await self.keep(node_id)  # the node is not a voter, so no peer detects its second process
                return True
            sim.oracle.breach("S32", node_id, f"two processes of it are still at work after {limit:g} s")
            return True
        with suppress(WaitTimeout):
            await sim.eventually(lambda: not self._is_about_to_be_retired(node_id), "the survivor to catch up", limit)
        if any(sim.disk(process).is_retired for process in (copy, node_id)):
            sim.trace.seen("copy.retired")
            if copy in sim.processes:
                sim.crash(copy)
            sim.wipe(node_id)
            self._forget(node_id)
            return False
        survivor = copy if sim.is_up(copy) else node_id
        sim.trace.seen("copy.stopped" if survivor == node_id else "copy.took_over")
        await self.keep(survivor)
        return True

    def _is_about_to_be_retired(self, node_id: NodeId) -> bool:
        """Whether the cluster will reject the node's data for good, now that only the node or its copy still runs.

        It will if the surviving process lacks entries that the stopped process acknowledged, or if a leader has already
        noticed that this member's log went backwards.
        """
        sim = self._sim
        copy = copy_of(node_id)
        left, other = (copy, node_id) if sim.is_up(copy) else (node_id, copy)
        acknowledged = max(sim.oracle.acks.get(other, {}).values(), default=-1)
        seen = [(sim.inside(node).engine.progress or {}).get(node_id) for node in sim.running]
        is_reverted = any(entry is not None and entry.state is ProgressState.REVERTED for entry in seen)
        return sim.is_up(left) and (is_reverted or index_of(sim.disk(left).last_log_id) < acknowledged)

    async def keep(self, process: str) -> None:
        """Of a node and the second process on a copy of its disk, keep ``process`` and remove the other one.

        If ``process`` is the second process, the node is restarted with the contents of the copied disk.
        """
        sim = self._sim
        node_id = member_of(process)
        had_address, copy = node_id in self._sim.redirected, copy_of(node_id)
        sim.trace.event("fault", node_id, ("keep", process))
        if copy in sim.processes:
            sim.crash(copy)
        if process == copy or had_address:
            if node_id in sim.processes:
                sim.crash(node_id)
            if process == copy:
                sim.disk(node_id).put_back(sim.disk(copy).image())
                sim.oracle.moved(copy, node_id)
        self._forget(node_id)
        if node_id not in sim.processes:
            await sim.restart(node_id)

    def _forget(self, node_id: NodeId) -> None:
        self._sim.disks.pop(copy_of(node_id), None)
        self._sim.redirected.pop(node_id, None)


def _damage(disk: SimDisk, random: Random) -> str:
    """Change one bit of a random kind of record on ``disk``, and return that kind, such as "vote" or "entry".

    Records of the log and of durable state machines have checksums, so they are only marked as unreadable. Bytes of
    snapshots are really changed, and their readers must notice.
    """
    records = {
        "identity": disk.identity,
        "vote": disk.vote,
        "committed": disk.committed,
        "purge": disk.last_purged,
        "entry": disk.entries,
        "machine": disk.machine,
        "snapshot": disk.snapshot,
        "received": disk.kept,
    }
    kind = random.choice([name for name, record in records.items() if record])
    if kind == "entry":
        disk.rotten[random.choice(disk.entries).index] = None
    elif kind == "received":
        assert disk.kept is not None
        disk.kept = (disk.kept[0], with_flipped_bit(disk.kept[1], random))
    else:
        disk.rotten[kind] = None
    if kind == "snapshot":
        assert disk.snapshot is not None
        disk.snapshot = (disk.snapshot[0], with_flipped_bit(disk.snapshot[1], random))
    return kind
