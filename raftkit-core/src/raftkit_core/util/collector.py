"""Keeps the pauses of Python's garbage collector short, however large the state grows.

A full collection visits every record of the state, and finds no garbage there. So with ``freeze_gc``, the survivors of
a slow collection are frozen. They are still freed with their last reference, unless they are in a cycle. To bound that
leak, a *sweep* collects the frozen objects too. One is due after the number of objects has grown by half.
"""

from __future__ import annotations

import gc
import logging
import sys
from time import thread_time

SLOW_SECONDS = 0.02
"""The survivors of a collection are frozen if it took more CPU time than this."""
WARNING_SECONDS_MIN = 0.1
SWEEP_GROWTH = 1.5

log = logging.getLogger("raftkit.runtime")


class Collector:
    """Times the collections of this process, and freezes their survivors while any node asks for that."""

    def __init__(self) -> None:
        self._freezing: set[int] = set()
        self._began = self._longest = 0.0
        self._swept_blocks = 0
        self._has_closed_node = self._has_warned = False

    def attach(self, node: object, *, freeze: bool) -> None:
        """Call this before ``node`` loads its state."""
        if self._on_collection not in gc.callbacks:
            gc.callbacks.append(self._on_collection)
        self._longest = 0.0
        if self._has_closed_node:
            self.sweep_if_due()
        if freeze:
            self._swept_blocks = self._swept_blocks or sys.getallocatedblocks()
            self._freezing.add(id(node))

    def detach(self, node: object) -> None:
        """Call this when ``node`` has closed. After the last one that freezes, Python collects all objects again."""
        if self._freezing == {id(node)}:
            gc.unfreeze()
        self._freezing.discard(id(node))
        self._has_closed_node = True

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] == 0:
            return
        if phase == "start":
            self._began = thread_time()
        elif not self._freezing:
            self._longest = max(self._longest, thread_time() - self._began)
        elif thread_time() - self._began > SLOW_SECONDS:
            gc.freeze()

    @property
    def is_sweep_due(self) -> bool:
        return bool(self._freezing) and sys.getallocatedblocks() > SWEEP_GROWTH * self._swept_blocks

    def sweep_if_due(self) -> None:
        if self.is_sweep_due:
            self.sweep()

    def sweep(self) -> None:
        """A sweep pauses the process for as long as a full collection does without ``freeze_gc``."""
        if self._freezing:
            gc.unfreeze()
        gc.collect()
        self._swept_blocks = sys.getallocatedblocks()
        self._has_closed_node = False

    def warn_if_near(self, election_timeout: float) -> None:
        """Warn once about a long pause. The callback cannot log, because it may have interrupted a log handler."""
        if self._longest > max(election_timeout / 2, WARNING_SECONDS_MIN) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "a garbage collection paused this process for %.2f s, and the election timeout is %g s;"
                " the setting freeze_gc keeps these pauses short",
                self._longest,
                election_timeout,
            )


COLLECTOR = Collector()
