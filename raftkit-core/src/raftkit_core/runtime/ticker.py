"""The periodic timer that drives the node's heartbeats, elections and timeouts.

Ticks are due at fixed multiples of the period, so they do not drift. Missed ticks are skipped, so a pause causes no
burst.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Ticker:
    """Calls ``ticked`` every ``period`` seconds of the event loop's clock until stopped. Before each tick, it calls
    ``late`` with the seconds by which the timer fired late."""

    def __init__(
        self, period: float, ticked: Callable[[], None], late: Callable[[float], None] = lambda seconds: None
    ) -> None:
        self._period = period
        self._ticked = ticked
        self._late = late
        self._timer: asyncio.TimerHandle | None = None
        self._started_at = 0.0
        self._point = 0
        self._due = 0.0

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._started_at = loop.time()
        self._arm(loop)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._late(loop.time() - self._due)
        self._arm(loop)
        self._ticked()

    def _arm(self, loop: asyncio.AbstractEventLoop) -> None:
        """Set the timer for the next tick. ``_point`` numbers the ticks, because the time alone would schedule the same
        tick twice if the timer fired slightly early."""
        self._point = max(self._point, int((loop.time() - self._started_at) / self._period)) + 1
        self._due = self._started_at + self._point * self._period
        self._timer = loop.call_at(self._due, self._tick)
