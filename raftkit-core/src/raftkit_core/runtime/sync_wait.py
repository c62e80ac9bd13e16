"""Decides whether the event loop waits for a write of the log, instead of being woken when it is durable.

A fast disk syncs in less time than the event loop needs to sleep, be woken and find its work again. But nothing else
runs during the wait, so it has a time limit, pauses while writes are slow, and is off if nodes share an event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from raftkit_core.util.thread_future import ThreadFuture

SLOW_SHARE = 0.5
PAUSE_SECONDS = 1.0
"""When the average wait exceeds ``SLOW_SHARE`` of the time limit, nothing is waited for during this time."""
NEWEST_WEIGHT = 0.25
"""The weight of the newest wait in that average."""

_of_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[SyncWait]] = WeakKeyDictionary()


class SyncWait:
    """The waits of one node. With a time limit of 0 it never waits."""

    def __init__(self, limit_seconds: float, now: Callable[[], float]) -> None:
        self._limit_seconds = limit_seconds
        self._now = now
        self._average_seconds = 0.0
        self._paused_until = float("-inf")
        self._nodes: WeakSet[SyncWait] = WeakSet()
        """The running nodes of this node's event loop."""

    def start(self) -> None:
        self._nodes = _of_loop.setdefault(asyncio.get_running_loop(), self._nodes)
        self._nodes.add(self)

    def stop(self) -> None:
        self._nodes.discard(self)

    def wait(self, write: ThreadFuture[None]) -> None:
        """Block until ``write`` is done or the time limit has passed; or return at once."""
        began = self._now()
        if not self._limit_seconds or began < self._paused_until or len(self._nodes) > 1:
            return
        write.block(self._limit_seconds)
        seconds = min(self._now() - began, self._limit_seconds) if write.done() else self._limit_seconds
        self._average_seconds += NEWEST_WEIGHT * (seconds - self._average_seconds)
        if self._average_seconds > SLOW_SHARE * self._limit_seconds:
            self._paused_until = began + PAUSE_SECONDS
