"""The periodic timer that drives the node's heartbeats, elections and timeouts.

Ticks are due at fixed multiples of the period, so they do not drift, and all groups of a process tick together. Missed
ticks are skipped, so a pause causes no burst. An idle node skips the ticks that would find nothing to do.
"""

import asyncio
from collections.abc import Callable
from math import ceil

from raftkit_core.runtime.callbacks import fatal_on_error


class Ticker:
    """Calls ``ticked`` once after each :meth:`arm`, and before that ``late`` with the seconds by which the timer fired
    late. ``phase`` is the fraction of the period by which all ticks are shifted."""

    def __init__(
        self,
        period: float,
        phase: float,
        ticked: Callable[[], None],
        late: Callable[[float], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._fail = failed
        self._period = period
        self._phase = phase
        self._ticked = ticked
        self._late = late
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._last = self._next = -1
        """The numbers of the last and the next tick. The time alone would give a tick twice if it fired early."""
        self.is_idle = False
        """Whether ticks are being skipped."""

    def arm(self, rest: float = 0.0) -> None:
        """Set the timer for the first tick that is at least ``rest`` seconds away."""
        self.stop()
        now = self._loop.time() / self._period - self._phase
        soonest = max(self._last, int(now)) + 1
        self._next = max(soonest, ceil(now + rest / self._period))
        self.is_idle = self._next > soonest
        self._timer = self._loop.call_at(self._due, self._tick)

    def stop(self) -> None:
        self.is_idle = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def _due(self) -> float:
        return (self._next + self._phase) * self._period

    @fatal_on_error
    def _tick(self) -> None:
        self._timer = None
        self._last = self._next
        self.is_idle = False
        self._late(self._loop.time() - self._due)
        self._ticked()
