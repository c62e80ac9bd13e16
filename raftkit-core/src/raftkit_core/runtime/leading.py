"""The one rule for "this node leads and is ready", and for the time since which the silence of others counts."""

import asyncio
from collections.abc import Callable

from raftkit_core.engine.engine import Engine
from raftkit_core.runtime.state_machine_worker import StateMachineWorker


class Leading:
    """Follows this node's periods as leader. The loop calls :meth:`follow` at each tick and each change of role."""

    def __init__(self, engine: Engine, worker: StateMachineWorker, is_ticking: Callable[[], bool]) -> None:
        self._engine = engine
        self._worker = worker
        self._is_ticking = is_ticking
        self._period = 0
        self._checked_at = self._steady_since = float("-inf")
        self.steady_seconds = 0.0
        """The sum of all steady times so far."""
        self.changed = asyncio.Event()
        """Set, and replaced by a new event, when a period begins or ends."""

    @property
    def is_ready(self) -> bool:
        """Whether this node leads, and has applied everything that earlier leaders committed."""
        first = self._engine.noop_log_id
        return first is not None and self._worker.applied_index >= first.index

    def follow(self, now: float) -> float | None:
        """Return since when this node has been ready and has had a quorum, without a gap or a pause; None if that is
        not so now. Before that time, the silence of a client or a member says nothing about it."""
        engine = self._engine
        if engine.period != self._period:
            self._period = engine.period
            self._checked_at = float("-inf")
            self.announce()
        if not self.is_ready or not self._is_ticking() or now >= engine.quorum_lease_until(now):
            self._checked_at = float("-inf")
            return None
        # The lease of a single voter stays valid while its process is paused, so only the gap reveals the pause.
        if now - self._checked_at >= engine.config.leader_lease:
            self._steady_since = now
        else:
            self.steady_seconds += now - self._checked_at
        self._checked_at = now
        return self._steady_since

    def announce(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()
