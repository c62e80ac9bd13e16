"""The processes of a simulated cluster: starts each on its disk, kills it, and checks why it ended.

A process has its node's id as its name. If it runs on a copy of the node's disk, its name is ``copy_of(node_id)``.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raftkit_core.errors import (
    LevelMismatch,
    LogReversion,
    NeedsRejoin,
    Stopped,
    StorageCorrupt,
    StorageError,
    StoreInUse,
    StoreLostWrites,
)
from raftkit_core.instrument import Instrument
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.node.raft import Raft
from raftkit_core.plugins.hookspecs import hookimpl
from raftkit_core.plugins.manager import LoadedPlugins
from raftkit_core.plugins.registry import NetworkRegistry, StateMachineRegistry, StorageRegistry
from raftkit_core.requests.host import Service
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.levels import Levels
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimSnapshotStorage, copy_of, member_of
from raftkit_core.testing.simulation.sim_environment import SimEnvironment
from raftkit_core.testing.simulation.sim_machine import WatchedMachine
from raftkit_core.testing.simulation.sim_network import SimNetworkFactory
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import StoredMembership

SCHEME = "sim"


class SimPlugin:
    """A plugin that provides the simulated storage, network and state machine of a process by the URL ``sim:NAME``.

    Each factory is called again whenever the process starts.
    """

    def __init__(
        self,
        log: Callable[[str], RaftLogStorage],
        snapshots: Callable[[str], RaftSnapshotStorage],
        network: Callable[[str], RaftNetworkFactory],
        machine: Callable[[str], RaftStateMachine],
        instrument: Callable[[NodeId], Instrument],
    ) -> None:
        self._log = log
        self._snapshots = snapshots
        self._network = network
        self._machine = machine
        self._instrument = instrument

    @hookimpl
    def raftkit_register_storage(self, registry: StorageRegistry) -> None:
        registry.add(
            SCHEME,
            lambda url, context: self._log(url.path),
            snapshots=lambda url, context: self._snapshots(url.path),
        )

    @hookimpl
    def raftkit_register_network(self, registry: NetworkRegistry) -> None:
        registry.add(SCHEME, lambda url, context: self._network(url.path))

    @hookimpl
    def raftkit_register_state_machine(self, registry: StateMachineRegistry) -> None:
        registry.add(SCHEME, lambda url, context: self._machine(url.path))

    @hookimpl
    def raftkit_instruments(self, node_id: NodeId) -> list[Instrument]:
        return [self._instrument(node_id)]


def plugins_of(plugin: SimPlugin) -> LoadedPlugins:
    """Load only ``plugin``, so that installed plugins have no effect on a simulation."""
    loaded = LoadedPlugins([])
    loaded.add_plugin(plugin)
    return loaded


class Process(Instrument):
    """One simulated process of a node, from its start until it stops or crashes."""

    def __init__(self, processes: SimProcesses, node: str, network: SimNetworkFactory, machine: WatchedMachine) -> None:
        self._processes = processes
        self.node = node
        self.network = network
        self.machine = machine
        self.raft: Raft | None = None
        self.starting: asyncio.Task[Raft] | None = None

    @property
    def is_up(self) -> bool:
        return self.raft is not None and self.raft.fatal is None

    def on_server_state(self, state: Any) -> None:
        self._processes.sim.trace.event("role", self.node, state.value)

    def on_membership(self, membership: StoredMembership) -> None:
        self._processes.on_membership(self.node, membership)

    def on_fatal(self, error: BaseException) -> None:
        self._processes.ended(self, error)


class SimProcesses:
    """The running processes by name."""

    def __init__(
        self,
        sim: SimEnvironment,
        *,
        storage: Callable[[SimDisk], RaftLogStorage],
        machine: Callable[[SimDisk], RaftStateMachine],
    ) -> None:
        self.sim = sim
        self._machine = machine
        self.make_log = storage
        self.make_snapshots: Callable[[SimDisk], RaftSnapshotStorage] = SimSnapshotStorage
        self.releases: dict[NodeId, Callable[[SimDisk], RaftStateMachine]] = {}
        """The release of the state machine that a node was last restarted with."""
        self.services: Sequence[Service] = ()
        self.joining: dict[NodeId, tuple[list[str], dict[str, str]]] = {}
        """The seeds and the tags of the nodes that are started with ``join``."""
        self.on_membership: Callable[[str, StoredMembership], None] = lambda process, membership: None
        """Called when the effective membership of a process has changed."""
        self.explains_end: Callable[[Process, BaseException], bool] = lambda life, error: False
        """Whether a process had a further valid reason to stop, or not to start."""
        self._watched: dict[NodeId, WatchedMachine] = {}
        self._plugins = plugins_of(
            SimPlugin(
                log=lambda name: self.make_log(sim.disk(name)),
                snapshots=lambda name: self.make_snapshots(sim.disk(name)),
                network=lambda name: SimNetworkFactory(
                    sim.hub, name, address=member_of(name) if sim.has_address(name) else name
                ),
                machine=self._make_machine,
                instrument=lambda node_id: self._by_node[node_id],
            )
        )
        self._by_node: dict[str, Process] = {}
        self._burials: list[asyncio.Task[None]] = []
        self._starts = 0

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._by_node

    def __getitem__(self, node_id: NodeId) -> Process:
        return self._by_node[node_id]

    def get(self, node_id: NodeId) -> Process | None:
        return self._by_node.get(node_id)

    def items(self) -> list[tuple[str, Process]]:
        return list(self._by_node.items())

    async def start(self, node_id: NodeId) -> Raft:
        """Start ``node_id`` on its disk. Raises: the errors of :meth:`Raft.start`."""
        assert node_id not in self._by_node, f"{node_id} runs already"
        self._starts += 1
        self.sim.loop.thaw(node_id)
        disk = self.sim.disk(node_id)
        clock = self.sim.clock_of(node_id)
        member = member_of(node_id)
        url = f"{SCHEME}:{node_id}"
        given = AdapterContext(member, clock=clock, cluster=self.sim.config.cluster)
        network = self._plugins.network(url, given)
        assert isinstance(network, SimNetworkFactory)
        machine = self._plugins.state_machine(url, given)
        snapshots = self._plugins.paired_snapshot_storage(url, given)
        assert snapshots is not None, "the plugin gives both"
        life = self._by_node[node_id] = Process(self, node_id, network, self._watched[node_id])
        self.sim.trace.event("start", node_id)
        join, tags = self.joining.get(member, ([], {}))
        starting = Raft.start(
            member,
            storage=self._plugins.log_storage(url, given),
            snapshots=snapshots,
            state_machine=machine,
            network=network,
            config=self.sim.config,
            clock=clock,
            entropy=self.sim.stream(f"node/{node_id}/{self._starts}"),
            instruments=self._plugins.instruments(node_id, self.sim.config),
            join=join,
            tags=tags,
            services=self.services,
        )
        context = self.sim.context(node_id).copy()
        life.starting = self.sim.loop.create_task(starting, name=f"start {node_id}", context=context)
        try:
            raft = await life.starting
        except asyncio.CancelledError:
            if self._by_node.get(node_id) is life:  # the caller was cancelled, so the process ends too
                self.end(node_id)
                raise
            raise StorageError(f"{node_id} was killed while it started") from None
        except BaseException as error:
            self.sim.trace.event("failed", node_id, type(error).__name__)
            self._judge_fatal(life, error)
            if self._by_node.get(node_id) is life:
                del self._by_node[node_id]
                network.crash(reset=True)
                disk.crash()
            raise
        if self._by_node.get(node_id) is not life:  # killed just before it was ready
            self._bury(raft)
            raise StorageError(f"{node_id} was killed while it started")
        life.raft = raft
        return raft

    def ended(self, life: Process, error: BaseException) -> None:
        if self._by_node.get(life.node) is life:
            self.sim.trace.event("fatal", life.node, type(error).__name__)
            self._judge_fatal(life, error)
            self.sim.on_end(life.node)

    def _judge_fatal(self, life: Process, error: BaseException) -> None:
        """Check that a process had a valid reason to stop by itself, and report a violation if not.

        The valid reasons are a disk fault, an erased disk, a second process on a copy of its disk, and a release that
        is too old. If the disk is damaged, the error must say so.
        """
        disk = self.sim.disk(life.node)
        while isinstance(error.__cause__, StorageError):
            error = error.__cause__
        name = type(error).__name__
        if (
            self.explains_end(life, error)
            or (isinstance(error, StorageError) and disk.failed)
            or (isinstance(error, StorageCorrupt | StoreLostWrites) and disk.rotten)
            or isinstance(error, Stopped)
            or (isinstance(error, LevelMismatch) and self.sim.oracle.levels.is_behind(life.node, disk))
            or (isinstance(error, NeedsRejoin) and life.node in self.sim.wiped)
            or (isinstance(error, StoreInUse | LogReversion) and copy_of(member_of(life.node)) in self.sim.disks)
        ):
            self.sim.trace.seen(f"fatal.{name}")
        else:
            self.sim.oracle.breach("assert", life.node, f"ended by {name}: {error}")

    def end(self, node_id: NodeId, *, reset: bool = True) -> None:
        if node_id not in self._by_node:
            raise KeyError(f"{node_id} does not run; the cluster starts when it is first awaited: await sim.leader()")
        life = self._by_node.pop(node_id)
        self.sim.loop.thaw(node_id)
        life.network.crash(reset=reset)
        life.machine.has_crashed = True
        if life.raft is not None:
            life.raft.fail(Stopped(f"{node_id} crashed"))
            self._bury(life.raft)
        elif life.starting is not None:
            life.starting.cancel()
        self.sim.disk(node_id).crash()

    def _bury(self, raft: Raft) -> None:
        self._burials = [task for task in self._burials if not task.done()]
        self._burials.append(self.sim.loop.create_task(raft.shutdown(), name=f"bury {raft.id}"))

    async def end_all(self) -> None:
        """Kill all processes, and wait until they have ended."""
        for node_id in sorted(self._by_node):
            self.end(node_id)
        while self._burials:
            await asyncio.wait([self._burials.pop()])

    def _make_machine(self, node_id: NodeId) -> RaftStateMachine:
        machine = self.releases.get(member_of(node_id), self._machine)(self.sim.disk(node_id))
        oracle = self.sim.oracle
        effects = machine if isinstance(machine, EffectMachine) else None
        types = {} if effects is None else effects.stored_types
        oracle.levels.started(node_id, Levels.of(machine), is_held=self.sim.config.hold_levels, types=types)
        if effects is not None:
            oracle.sessions.leader_runs_from = effects.leader_runs_from
        watched = self._watched[node_id] = WatchedMachine(node_id, machine, self.sim.oracle)
        return watched.machine
