"""Decides whether the event loop waits for a write of the log, instead of being woken when it is durable.

A fast disk syncs in less time than the event loop needs to sleep, be woken and find its work again. But nothing else
runs during the wait, so it has a time limit, pauses while writes are slow, and is off if nodes share an event loop.
"""

import asyncio
from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from raftkit_core.util.thread_future import ThreadFuture

SLOW_SHARE = 0.5
SLOW_WAITS = 32
SYNC_WAIT_PAUSE_SECONDS = 1.0
"""After ``SLOW_WAITS`` waits in a row that took more than ``SLOW_SHARE`` of the time limit, nothing is waited for
during ``SYNC_WAIT_PAUSE_SECONDS``. A slow disk makes every wait long. A busy processor makes only some long, and a
pause would then cost the most, because the log's thread would compete with the event loop for the interpreter."""

_of_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[SyncWait]] = WeakKeyDictionary()


class SyncWait:
    """The waits of one node. With a time limit of 0 it never waits."""

    def __init__(self, limit_seconds: float, now: Callable[[], float]) -> None:
        self._limit_seconds = limit_seconds
        self._now = now
        self._slow_waits = 0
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
        is_quick = write.done() and self._now() - began <= SLOW_SHARE * self._limit_seconds
        self._slow_waits = 0 if is_quick else self._slow_waits + 1
        if self._slow_waits >= SLOW_WAITS:
            self._paused_until = began + SYNC_WAIT_PAUSE_SECONDS
