"""What scenes and workloads act on: the cluster, its users, and the history that they record."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from random import Random

from raftkit_core.errors import RaftError
from suites.client_simulation.balancer import Balancer
from suites.client_simulation.cluster import Cluster
from suites.client_simulation.history import Call, Fault

RECOVERY_SECONDS = 60
"""The cluster must be healthy this long after a fault was removed."""


class World:
    def __init__(self, plan, loop, history, folder):
        self.plan = plan
        self.loop = loop
        self.now = self.loop.time
        self.network = self.loop.network
        self.random = Random(f"{plan.seed}/scenes")
        self.cluster = Cluster(self.loop, plan, history.runs, folder)
        self.balancer = Balancer(self.cluster, plan.seed)
        self.history = history
        self.users = []
        self.operator = None
        self.is_busy = asyncio.Event()
        """Cleared during a quiet period, in which users begin nothing new."""
        self.is_quiet = asyncio.Event()

    def set_busy(self, is_busy):
        (self.is_busy if is_busy else self.is_quiet).set()
        (self.is_quiet if is_busy else self.is_busy).clear()

    async def sleep(self, shortest, longest):
        await asyncio.sleep(self.random.uniform(shortest, longest))

    async def eventually(self, condition, what):
        deadline = self.now() + RECOVERY_SECONDS
        while not condition():
            assert self.now() < deadline, f"{what} took more than {RECOVERY_SECONDS} s: {self.cluster.describe()}"
            await asyncio.sleep(0.05)

    @asynccontextmanager
    async def fault(self, name):
        """Record the block as a fault. Afterwards heal the network, and wait until the cluster is healthy."""
        fault = Fault(name, self.now())
        self.history.faults.append(fault)
        yield
        self.network.cuts.clear()
        await self.eventually(self.cluster.is_healthy, f"the recovery from {name}")
        fault.ended = self.now()


class User:
    """A program on a host of its own, with an open ``client``."""

    def __init__(self, world, name):
        self.world = world
        self.now = world.now
        self.name = name
        self.random = Random(f"{world.plan.seed}/{name}")
        self.client = None
        self._numbers = itertools.count(1)

    def unique(self):
        """Return a name that nobody has used before."""
        return f"{self.name}/{next(self._numbers)}"

    async def think(self, longest):
        """Sleep for a random time, and then to the end of a quiet period."""
        await asyncio.sleep(self.random.uniform(0, longest))
        await self.world.is_busy.wait()

    def begin(self, what, **details):
        """Record the beginning of something that :meth:`end` will end."""
        history = self.world.history
        call = Call(user=self.name, what=what, called=self.now(), cluster=len(history.clusters) - 1, **details)
        history.calls.append(call)
        return call

    def end(self, call):
        call.returned, call.cluster = self.now(), len(self.world.history.clusters) - 1

    async def call(self, what, awaitable, **details):
        """Await a call of the client, and return its record. An error that is no ``RaftError`` fails the run."""
        call = self.begin(what, **details)
        try:
            call.result, call.ok = await awaitable, True
        except RaftError as error:
            call.error = error
        self.end(call)
        return call
