"""Measures how old this node's applied state is, compared with the leader's commit index.

The measure is a time and not a number of entries, so a node that keeps pace with many writes is never called behind.
"""

from collections import deque

from raftkit_core.engine.engine import Engine
from raftkit_core.types.log_id import index_of

SAMPLES_MAX = 256


class CatchUp:
    """Follows the leader's commit index and this node's applied index. :meth:`observe` must be called at every tick."""

    def __init__(self, engine: Engine, now: float) -> None:
        self._engine = engine
        self.limit = max(engine.config.storage_stall_timeout, engine.config.election_timeout_max)
        """Seconds for which a healthy node may lack a committed entry."""
        self._awaited: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        """Commit indexes that are not applied yet, each with the last time at which it was the leader's."""
        self._current_at = float("-inf")
        """All that was committed at this time is applied."""
        self._applied_index = -1
        self._progress_at = now
        self._slow_until = float("-inf")

    def observe(self, now: float) -> None:
        state = self._engine.state
        awaited = self._awaited
        applied_index, committed_index = index_of(state.applied), index_of(state.committed)
        if applied_index != self._applied_index or applied_index >= committed_index:
            self._applied_index, self._progress_at = applied_index, now
        elif (waited := now - self._progress_at) > self.limit / 2:
            self._slow_until = max(self._slow_until, now + 2 * waited)
        if (noop := self._engine.noop_log_id) is not None:
            # A new leader learns what is committed only with its first entry, which is no reason to call it behind.
            is_known = committed_index >= noop.index or self._current_at > float("-inf")
            index = committed_index
            at = now if is_known else None
        else:
            index, at = index_of(state.leader_committed), state.last_contact
        if at is not None and index >= 0:
            if awaited and awaited[-1][0] == index:
                awaited.pop()
            awaited.append((index, at))
        while awaited and awaited[0][0] <= applied_index:
            self._current_at = awaited.popleft()[1]

    def discount(self, seconds: float, now: float) -> None:
        """Take ``seconds`` off the time for which the state machine has made no progress."""
        self._progress_at = min(now, self._progress_at + seconds)

    def is_behind(self, now: float) -> bool:
        self.observe(now)
        return self.was_behind(now)

    def was_behind(self, now: float) -> bool:
        """As :meth:`is_behind`, judging by the last tick. Any thread may call this."""
        return now - self._current_at > self.limit or self._engine.is_installing

    def applies_slowly(self, now: float) -> bool:
        """Whether a batch has taken over half of ``limit`` lately, that is within twice the time that it took."""
        return now < self._slow_until

    def is_stalled(self, now: float) -> bool:
        """Whether the storage or the state machine has finished nothing for ``storage_stall_timeout_ms``."""
        self.observe(now)
        since = self._engine.state.io.idle_since()
        if since is not None and now - since > self._engine.config.storage_stall_timeout:
            return True
        return now - self._progress_at > self.limit
