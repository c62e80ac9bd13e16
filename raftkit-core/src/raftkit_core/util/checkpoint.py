"""Cooperative scheduling: long work runs in steps, so that it does not block the event loop.

Callers of :func:`checkpoint` resume in the order of their calls, as many per loop iteration as fit its time budget. So
their steps together leave time for heartbeats, however many callers there are. Bulk work, such as watches, waits in its
own queue, and queues are served round robin: a write or a new connection does not wait behind all the watches.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from weakref import WeakKeyDictionary


class _Scheduler:
    """Schedules the steps of one event loop: first come, first served within each queue."""

    def __init__(self) -> None:
        self._left = 1.0
        """Remaining fraction of this loop iteration's time budget."""
        self._waiting: dict[str, deque[tuple[float, asyncio.Future[None]]]] = {}
        """The non-empty queues by name; the first is served next."""
        self._has_woken = False
        """Whether waiters were woken in this iteration. New callers must then queue, so as not to overtake them."""
        self._is_due = False

    async def take(self, share: float, line: str) -> None:
        loop = asyncio.get_running_loop()
        if self._waiting or self._has_woken or self._left <= 0:
            waiter = loop.create_future()
            self._waiting.setdefault(line, deque()).append((share, waiter))
            self._schedule(loop)
            await waiter
            return
        self._left -= share
        self._schedule(loop)

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        if not self._is_due:
            self._is_due = True
            loop.call_soon(self._next, loop)

    def _next(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start a loop iteration: reset the budget, and wake as many waiters as it allows."""
        self._is_due = False
        self._left = 1.0
        self._has_woken = False
        while self._waiting and self._left > 0:
            line = next(iter(self._waiting))
            steps = self._waiting.pop(line)
            share, waiter = steps.popleft()
            if steps:
                self._waiting[line] = steps
            if not waiter.done():  # a waiter is already done if its caller was cancelled
                self._left -= share
                waiter.set_result(None)
                self._has_woken = True
        if self._left < 1.0:
            self._schedule(loop)


_schedulers: WeakKeyDictionary[asyncio.AbstractEventLoop, _Scheduler] = WeakKeyDictionary()


async def checkpoint(share: float = 1.0, *, line: str = "") -> None:
    """Wait until the event loop has time for another step of long work. ``share``: the step's fraction of the budget
    of one loop iteration, which is about a millisecond. ``line``: the name of the queue to wait in."""
    loop = asyncio.get_running_loop()
    scheduler = _schedulers.get(loop)
    if scheduler is None:
        scheduler = _schedulers[loop] = _Scheduler()
    await scheduler.take(share, line)


async def with_checkpoints(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    """Yield the non-empty ``parts``, producing one per loop iteration."""
    for part in parts:
        if part:
            yield part
        await checkpoint()


__all__ = ["checkpoint", "with_checkpoints"]
