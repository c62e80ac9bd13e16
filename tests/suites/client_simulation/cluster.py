"""The nodes of a run. Each is a real ``Raft`` with the HTTP transport and the etcd gateway, on a simulated disk."""

import asyncio
import itertools
from contextvars import Context
from random import Random

from raftkit_core import Node, Raft
from raftkit_core.errors import Stopped
from raftkit_core.testing.inside import Inside
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimLogStorage, SimSnapshotStorage
from raftkit_core.testing.simulation.sim_environment import SimClock
from raftkit_core.testing.virtual_time import OWNER
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.security import Security
from raftkit_http.peer.network import HttpNetworkFactory
from raftkit_http.protocol.settings import HttpSettings
from suites.client_simulation.history import Run
from suites.client_simulation.segment_disk import SegmentDisk, SegmentLog

CLOCK_DRIFT = 0.04
"""A node's clock runs at most this fraction fast or slow. Clients have exact clocks."""


def spawn(process, coroutine):
    """Run ``coroutine`` as a task of the simulated ``process``."""
    context = Context()
    context.run(OWNER.set, process)
    return asyncio.get_running_loop().create_task(coroutine, name=process, context=context)


class Host:
    """A machine with a disk and a clock, on which a node may run."""

    def __init__(self, cluster, name, random, make_machine):
        self._cluster = cluster
        self._network = cluster.loop.network
        self._random = random
        self._starts = itertools.count(1)
        self._disks = itertools.count(1)
        self.name = name
        self.make_machine = make_machine
        self.url = f"http://{self._network.ip_of(name)}:7401"
        self.node = Node(self.url)
        self.clock = SimClock(cluster.loop, 1 + random.uniform(-CLOCK_DRIFT, CLOCK_DRIFT), random.uniform(0, 10_000))
        self.process = self.raft = self.machine = None
        self.wipe()

    def wipe(self):
        if (folder := self._cluster.segment_folder) is None:
            self.disk = SimDisk(self.name, self._random)
        else:
            self.disk = SegmentDisk(self.name, self._random, folder / f"{self.name}-{next(self._disks)}")
        self.disk.at_once, self.disk.latency = 0.5, (0.0005, 0.005)

    def store(self):
        """Return what offline tools open: the log, the snapshots, and their context."""
        log = SegmentLog(self.disk) if isinstance(self.disk, SegmentDisk) else SimLogStorage(self.disk)
        return log, SimSnapshotStorage(self.disk), AdapterContext(self.name, clock=self.clock)

    async def start(self, config=None):
        self._network.powered_off.discard(self.name)
        self.process = f"{self.name}#{next(self._starts)}"
        self.raft = await spawn(self.process, self._start(config or self._cluster.config))
        self._engine = Inside(self.raft).engine

    async def _start(self, config):
        log, snapshots, _ = self.store()
        self.machine = self.make_machine()
        self.machine.note_run = self.note_run  # for the shop, whose methods see no context variables
        return await Raft.start(
            self.name,
            storage=log,
            snapshots=snapshots,
            state_machine=self.machine,
            network=HttpNetworkFactory(HttpSettings.parse(f"{self.url}?etcd_api=true", Security())),
            config=config,
            clock=self.clock,
            entropy=Random(self._random.random()),
        )

    def note_run(self, code, previous):
        term = self._engine.vote.leader_id.term
        self._cluster.runs.append(Run(self.process, term, self._cluster.loop.time(), code, previous))

    async def stop(self):
        """Stop the node gracefully, as SIGTERM does."""
        raft = self._take_raft()
        await spawn(self.process, raft.shutdown())
        self._network.kill(self.process)

    def crash(self, *, power_loss=False, may_have_stopped_with=()):
        raft = self._take_raft(may_have_stopped_with)
        self._network.kill(self.process, silently=power_loss)
        if power_loss:
            self._network.powered_off.add(self.name)
        raft.fail(Stopped(f"{self.name} crashed"))
        self.disk.crash()
        self._cluster.burials.append(spawn(self.process, raft.shutdown()))

    def _take_raft(self, expected=()):
        raft, self.raft = self.raft, None
        assert raft.fatal is None or isinstance(raft.fatal, expected), (
            f"{self.name} has stopped by itself: {raft.fatal!r}"
        )
        return raft


class Cluster:
    """Four hosts, of which three are members. The fourth replaces one of them now and then."""

    def __init__(self, loop, plan, runs, folder):
        self.segment_folder = folder if plan.has_segments else None
        self.loop = loop
        self.config = plan.config
        self.runs = runs
        self.hosts = [
            Host(self, name, Random(f"{plan.seed}/{name}"), make_machine)
            for name, make_machine in zip(("n1", "n2", "n3", "n4"), plan.machines, strict=True)
        ]
        self.members = self.hosts[:3]
        self.strangers = set()
        """The hosts on which a second cluster runs."""
        self.burials = []
        """The tasks that end what is left of crashed nodes."""

    @property
    def running(self):
        return [host for host in self.hosts if host.raft is not None]

    @property
    def leader(self):
        """The host whose node leads in the highest term, or None."""
        leaders = [host for host in self.running if host.raft.is_leader and host not in self.strangers]
        return max(leaders, key=lambda host: Inside(host.raft).engine.vote.leader_id, default=None)

    def is_healthy(self):
        """Whether all members follow one leader and have applied its whole log."""
        if (leader := self.leader) is None or any(host.raft is None for host in self.members):
            return False
        last = Inside(leader.raft).engine.state.last_log_id
        nodes = [Inside(host.raft) for host in self.members]
        return all(node.engine.known_leader == leader.name and node.applied == last for node in nodes)

    def describe(self):
        return "; ".join(
            f"{host.name}: {host.raft.fatal or ''} {node.engine.vote}, applied {node.applied}"
            for host in self.running
            for node in [Inside(host.raft)]
        )
