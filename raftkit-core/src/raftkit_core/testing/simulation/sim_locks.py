"""Simulated clients that increment counters outside the cluster while they hold a lock."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from raftkit_core.errors import LockLost, RaftError
from raftkit_core.locks.api import Lock
from raftkit_core.locks.client import Held, LockCalls, LockKeeper
from raftkit_core.node.raft import Raft
from raftkit_core.node.server_access import NodeAccess
from raftkit_core.sessions.client import ClientSession
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.types.locks import LOCK, Enter, Granted, Line
from raftkit_core.types.operations import ReleaseLock
from raftkit_core.types.session import SessionRef

LOCK_ATTEMPT_SECONDS = 1.0
LOCK_WAIT_SECONDS = 5.0
"""How long a client waits for a lock."""
CAPACITIES = {"k1": 2}
"""The locks that are semaphores, with the number of holders that each allows at a time.

Each holder occupies one numbered slot of the semaphore, and each slot protects a counter of its own.
"""


class Client(Protocol):
    """A simulated client."""

    name: str

    async def new_session(self, name: str, timeout: float) -> ClientSession: ...

    async def at_a_node(self, ask: Callable[[Raft], Awaitable[Any]]) -> Any: ...


class SimLockCalls(LockCalls):
    """The lock calls of a simulated client. Each goes to a random running node."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def open_session(self, ttl: float) -> ClientSession:
        return await self._client.new_session(f"places/{self._client.name}", LOCK_ATTEMPT_SECONDS)

    async def leave(self, session: SessionRef, place: int, acknowledged_floor: int) -> None:
        leave = ReleaseLock(session, place, acknowledged_floor)
        await self._client.at_a_node(lambda raft: raft.call(leave, timeout=LOCK_ATTEMPT_SECONDS))

    async def granted(self, session: SessionRef, after: int, timeout: float) -> list[Granted]:
        found: list[Granted] = await self._client.at_a_node(
            lambda raft: NodeAccess(raft).granted_places(
                session, after=after, timeout=min(timeout, LOCK_ATTEMPT_SECONDS)
            )
        )
        return found

    async def line(self, name: str, after: int | None, timeout: float) -> Line:
        found: Line = await self._client.at_a_node(
            lambda raft: NodeAccess(raft).line(name, after=after, timeout=timeout)
        )
        return found


class Counter:
    """A counter protected by fencing tokens: it refuses any token below the greatest one it has seen."""

    def __init__(self) -> None:
        self.value = 0
        self._fence = 0

    def read(self, token: int) -> int:
        """Return the value, and record the caller's fencing ``token`` so that no earlier lock holder can write.

        Raises: LockLost if a greater token was seen.
        """
        if token < self._fence:
            raise LockLost("the resource has seen a greater token")
        self._fence = token
        return self.value

    def write(self, token: int, value: int) -> None:
        """Set the value. Raises: LockLost if a later lock holder, with a greater fencing token, used the counter."""
        self.read(token)
        self.value = value


class SimLocks:
    """The lock clients of a simulation, and the counters that the locks protect."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._keepers: dict[str, LockKeeper] = {}
        self._names: dict[str, None] = {}
        self._tokens: dict[str, int] = {}
        """The last fencing token granted for each slot. A lock has one slot for each holder that it allows at a
        time.
        """
        self._inside: dict[str, str] = {}
        """The client that is now in the critical section, for each lock or each slot (permit) of a semaphore."""
        self._sessions: dict[str, int] = {}
        """The session of the latest holder, for each lock or each slot (permit) of a semaphore."""
        self._counters: dict[str, Counter] = {}
        self._counted: dict[str, int] = {}

    async def count(self, client: Client, name: str, seconds: float, *, wait: float = LOCK_WAIT_SECONDS) -> None:
        """Take the lock ``name``, and add one to the counter that it protects. Raises: RaftError.

        A semaphore has one counter for each slot (permit). S35: no other client believes that it holds the same slot,
        each grant of the slot has a greater fencing token than the one before, and no update is lost.
        """
        sim = self._sim
        keeper = self._keepers.get(client.name)
        if keeper is None:
            keeper = self._keepers[client.name] = LockKeeper(SimLockCalls(client), timeout=LOCK_ATTEMPT_SECONDS)
        self._names[name] = None
        capacity = CAPACITIES.get(name, 1)
        try:
            async with Lock(keeper, Enter(LOCK + name, capacity=capacity), wait) as held:
                slot = f"{name}/{held.slot}"
                if slot in self._inside:
                    sim.oracle.breach("S35", "", f"{client.name} gets {held!r}, and {self._inside[slot]} goes on")
                if held.slot >= capacity or held.token <= self._tokens.get(slot, 0):
                    sim.oracle.breach("S35", "", f"{client.name} gets {held!r} as {slot} after {self._tokens}")
                self._inside[slot] = client.name
                self._tokens[slot] = held.token
                self._sessions[slot] = held.session.id
                sim.trace.event("lock", client.name, (slot, held.token))
                try:
                    await self._count(slot, self._counters.setdefault(slot, Counter()), held, seconds)
                finally:
                    del self._inside[slot]
        except RaftError as error:
            sim.trace.seen(f"lock.{error.code.lower()}")
            raise
        sim.trace.seen("lock.counted")

    async def _count(self, name: str, counter: Counter, held: Held, seconds: float) -> None:
        seen = counter.read(held.token)
        await asyncio.sleep(seconds)
        counter.write(held.token, seen + 1)
        self._counted[name] = self._counted.get(name, 0) + 1
        if counter.value != self._counted[name]:
            self._sim.oracle.breach("S35", "", f"the counter {name} lost an update before {held!r}")

    async def evict(self, client: Client, pick: int) -> None:
        """Evict the session of a current or recent lock holder. Raises: RaftError."""
        if sessions := list(self._sessions.values()):
            await client.at_a_node(
                lambda raft: raft.evict_session(sessions[pick % len(sessions)], timeout=LOCK_ATTEMPT_SECONDS)
            )

    async def are_free(self, client: Client, seconds: float) -> None:
        """V16: ``client`` gets every lock within ``seconds``, whichever nodes it asks. Raises: RaftError."""
        loop = asyncio.get_running_loop()
        for name in list(self._names):
            deadline = loop.time() + seconds
            while True:
                try:
                    await self.count(client, name, 0.0, wait=deadline - loop.time())
                    break
                except RaftError:
                    if loop.time() >= deadline:
                        raise
                    await asyncio.sleep(0.1)

    async def close(self) -> None:
        for keeper in self._keepers.values():
            await keeper.close()
