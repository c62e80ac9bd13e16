"""Keeps the replicated cluster time close to the leader's clock.

Nodes learn the time only from the timestamps of log entries, so it stands still while nobody writes. When somebody
needs the time, the leader commits a *tick*: an entry that does nothing.
"""

import asyncio
from typing import Any

from raftkit_core.errors import Fatal, ForwardToLeader, QuorumNotEnough
from raftkit_core.runtime.views import LoopView
from raftkit_core.system.commands import ExpireSessions
from raftkit_core.system.machine import system_payload

CURRENT_MS = 100
"""Maximum age of the cluster time that a linearizable query sees."""
TICK_SECONDS = 1.0
"""Maximum time between two entries while there are timers, or watches that read the time. A new leader continues from
the time of the last entry, so without ticks each election would delay all timers by the idle time before it."""
TICK_TIMEOUT = 5.0

TICK = system_payload(ExpireSessions(()))
"""The payload of a tick. It expires no sessions, and so works at every level."""


class ClusterTime:
    """The leader's view of cluster time."""

    def __init__(self, core: LoopView) -> None:
        self._core = core
        self._tick: asyncio.Future[Any] | None = None
        """The last proposed tick. Callers share it while it is recent enough."""
        self._tick_ms = 0

    def now_ms(self) -> int:
        """The timestamp that a new entry would get. Raises: ForwardToLeader if this node does not lead."""
        now_ms = self._core.engine.cluster_time_ms(self._core.clock.monotonic())
        if now_ms is None:
            raise ForwardToLeader(f"{self._core.engine.config.id} does not lead")
        return now_ms

    async def refresh(self, max_age_ms: int, timeout: float) -> None:
        """Leader only: return once an entry is applied that was at most ``max_age_ms`` old at the call.

        Raises: ForwardToLeader, QuorumNotEnough, Overloaded, Fatal.
        """
        now_ms = self.now_ms()
        if self._core.worker.system.time_ms >= now_ms - max_age_ms:
            return
        tick = self._tick
        if tick is None or tick.done() or self._tick_ms < now_ms - max_age_ms:
            tick = self._tick = self._core.propose(TICK, TICK_TIMEOUT)
            tick.add_done_callback(lambda done: done.cancelled() or done.exception())  # all callers may have given up
            self._tick_ms = now_ms
        await asyncio.wait([tick], timeout=timeout)
        error = tick.exception() if tick.done() else TimeoutError("no quorum stored it in time")
        if isinstance(error, Fatal):
            self._core.check_running()
        if error is not None:
            raise QuorumNotEnough(f"the current time could not be committed: {error}")
