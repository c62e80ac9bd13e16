"""Many deadlines with one timer, because a timer per call would be slow."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol


class Due(Protocol):
    """An object with a deadline. ``due`` is a time on the event loop's clock, ``loop.time()``."""

    due: float


class Deadlines:
    """Calls ``expired(key)`` for each item that is still in ``pending`` when its deadline passes.

    One timer is set to the earliest deadline, and checks all pending items when it fires. The owner removes finished
    items from ``pending``, so no timer has to be cancelled for them.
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
        """Call ``expired`` for the overdue items, then set the timer for the next deadline. Sometimes no item is
        overdue, because the timer is not cancelled when an item finishes."""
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
