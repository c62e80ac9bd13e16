"""Many deadlines with one timer, because a timer per call would be slow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol


class Due(Protocol):
    """Something with a deadline; ``due`` is in the loop's time."""

    due: float


class Deadlines:
    """Calls ``expired(key)`` when an item of ``pending`` is due and still there.

    The timer is set to the earliest deadline and then checks all pending items. Finished calls have left ``pending``
    before, so they cost nothing more.
    """

    def __init__(self, expired: Callable[[int], None], pending: Mapping[int, Due]) -> None:
        self._expired = expired
        self._pending = pending
        self._timer: asyncio.TimerHandle | None = None
        self.timer_at = float("inf")
        """When the timer fires. To add an earlier deadline, call :meth:`arm`."""

    def arm(self, due: float, loop: asyncio.AbstractEventLoop) -> None:
        """Set the timer to ``due``."""
        if self._timer is not None:
            self._timer.cancel()
        self.timer_at = due
        self._timer = loop.call_at(due, self._fire)

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.timer_at = float("inf")

    def _fire(self) -> None:
        """Expire due items, then set the timer again. It may fire early, if its item has finished, but never late."""
        loop = asyncio.get_running_loop()
        self._timer = None
        self.timer_at = float("inf")
        now = loop.time()
        pending = self._pending
        due = sorted((waits.due, key) for key, waits in pending.items() if waits.due <= now)
        try:
            for _, key in due:
                if key in pending:
                    self._expired(key)
        finally:  # set the timer even if a callback raised, so that the other items still expire
            if pending:
                first = min(waits.due for waits in pending.values())
                if first < self.timer_at:
                    self.arm(first, loop)


__all__ = ["Deadlines"]
