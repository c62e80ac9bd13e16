"""Keeps the pauses of Python's garbage collector short, however large the state grows.

A full collection visits every record of the state, and finds no garbage there. So with ``freeze_gc``, the survivors of
a slow collection are frozen. They are still freed with their last reference, unless they are in a cycle. To bound that
leak, a *sweep* collects the frozen objects too. One is due after the number of objects has grown by half.

The objects of a query die soon, and often in cycles. So nothing is frozen while one runs, and a large one is followed
by a collection. That would be slow beside the objects of other queries, so it waits for their end, and newer queries
hold back their large scans meanwhile. Only if queries overlap until the unfrozen part of the state is large are their
objects frozen with it.
"""

from __future__ import annotations

import gc
import logging
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from threading import Event, Lock
from time import thread_time
from typing import Any, NamedTuple

from raftkit_core.util.scan_collections import ScanCollections

SLOW_SECONDS = 0.02
"""The survivors of a collection are frozen if it took more CPU time than this."""
WARNING_SECONDS_MIN = 0.1
SWEEP_GROWTH = 1.5
QUERY_OBJECTS = 100_000
"""Queries may leave this many objects behind before a collection is due."""
QUERY_GROWTH = 1.25
"""Without ``freeze_gc`` that collection is slow, so the number of all objects must also have grown by this factor."""
HOLD_BACK_SECONDS = 15.0
"""The longest wait of a scan for a postponed collection. Then it runs that itself, although the older queries have the
most objects by then, so that the pause is several times as long."""
POLL_SECONDS = 0.1
UNFROZEN_BYTES = 16 * 1024 * 1024
"""After this much encoded data has been stored, a slow collection freezes its survivors even beside a query."""
EMPTIED_TYPES = (list, dict, set, deque, defaultdict)

log = logging.getLogger("raftkit.runtime")


class _Postponed(NamedTuple):
    """A collection that waits for the end of some ``queries``."""

    queries: set[object]
    most_blocks: float
    """With more allocated blocks, it waits no longer."""
    is_done: Event


def _find_garbage() -> list[Any]:
    """Run a collection that finalizes the unreachable objects, but returns them instead of freeing them."""
    first = len(gc.garbage)
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
    finally:
        gc.set_debug(0)
    garbage = gc.garbage[first:]
    del gc.garbage[first:]
    return garbage


class Collector:
    """Times the collections of this process, and freezes their survivors while any node asks for that."""

    def __init__(self) -> None:
        self._freezing: set[int] = set()
        self._began = self._longest = 0.0
        self._swept_blocks = 0
        self._has_closed_node = self._has_warned = False
        self._is_sweeping = False
        self._holds_garbage = Lock()
        """Locked while garbage is kept alive, which must not be frozen. Nobody waits for it."""
        self._scans = ScanCollections()
        self._postponed: _Postponed | None = None
        self._queries: set[object] = set()
        self._aged_objects = 0
        """About how many objects have met a collection during queries. Python will not visit those again soon."""
        self._collected_blocks = 0
        """The allocated blocks after the last full collection that was not in the middle of a query."""
        self._unfrozen_bytes = 0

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

    def note_stored(self, size_bytes: int) -> None:
        """Count encoded data that has become a part of a state."""
        self._unfrozen_bytes += size_bytes

    def begin_query(self, run: object) -> None:
        self._queries.add(run)

    def forget_query(self, run: object) -> None:
        """Call this if ``run`` may never end."""
        self._queries.discard(run)
        self._restore_thresholds()

    def end_query(self, run: object) -> None:
        """Call this when only cycles still hold the objects of ``run``."""
        self._queries.discard(run)
        postponed = self._postponed
        if postponed is not None and postponed.queries.isdisjoint(self._queries):
            self._collect_after_queries()
        elif self._aged_objects >= QUERY_OBJECTS:
            self._aged_objects = 0
            self._collect_if_due(postponed)
        self._restore_thresholds()

    def begin_scan(self, records: int) -> None:
        """``records`` is the size of the table that a query has reached, or 0 if that is unknown."""
        if self._queries:  # only their end restores the thresholds, and a backup is read without one
            self._scans.begin(records)

    def _restore_thresholds(self) -> None:
        """Undo :meth:`begin_scan`, unless a query or the collection after it still runs. Python would otherwise free
        all their garbage in one pause."""
        if self._scans.is_active and not self._queries and not self._holds_garbage.locked():
            self._scans.restore()

    def hold_back(self, run: object, seconds: float, is_over: Callable[[], bool]) -> None:
        """Call this in the thread of ``run`` before it adds to more than ``QUERY_OBJECTS`` objects. ``seconds`` is the
        time that it can spare."""
        postponed = self._postponed
        if postponed is None or run in postponed.queries:
            return
        for _ in range(round(min(seconds, HOLD_BACK_SECONDS) / POLL_SECONDS)):
            if postponed.is_done.wait(POLL_SECONDS) or is_over():
                return
        if postponed is self._postponed:
            self._collect_after_queries()

    def _collect_if_due(self, postponed: _Postponed | None) -> None:
        blocks = sys.getallocatedblocks()
        if postponed is not None:
            if blocks > postponed.most_blocks:
                self._collect_after_queries()
        elif not self._queries:
            self._collect_after_queries()
        elif self._has_grown(blocks):
            self._postponed = _Postponed(self._queries.copy(), blocks * QUERY_GROWTH, Event())

    def _has_grown(self, blocks: int) -> bool:
        return blocks > self._collected_blocks * (1 if self._freezing else QUERY_GROWTH) + QUERY_OBJECTS

    def _collect_after_queries(self) -> None:
        postponed = self._postponed
        self._postponed = None
        if self._freezing:  # otherwise a second collection would be slow
            self._empty_dead_containers()
        if self._freezing or self._has_grown(sys.getallocatedblocks()):
            gc.collect()
            self._collected_blocks = sys.getallocatedblocks()
        self._aged_objects = 0
        if postponed is not None:
            postponed.is_done.set()

    def _empty_dead_containers(self) -> None:
        """Free most of the garbage in steps, between which other threads run. A collection frees all at once, which
        takes as long as finding it."""
        if gc.get_debug() or not self._holds_garbage.acquire(blocking=False):
            return
        try:
            garbage = _find_garbage()
            while garbage:
                each = garbage.pop()
                if type(each) in EMPTIED_TYPES:
                    each.clear()
        finally:
            self._holds_garbage.release()

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if self._queries:
            if phase == "start":
                self._aged_objects += self._scans.aged_by(gc.get_count()[0])
        elif phase == "stop" and info["generation"] == 2:
            self._collected_blocks = sys.getallocatedblocks()
        if info["generation"] == 0:
            return
        if phase == "start":
            self._began = thread_time()
        elif not self._freezing:
            self._longest = max(self._longest, thread_time() - self._began)
        elif thread_time() - self._began > SLOW_SECONDS and self._may_freeze:
            gc.freeze()
            self._unfrozen_bytes = 0

    @property
    def _may_freeze(self) -> bool:
        if self._holds_garbage.locked():
            return False
        return not self._queries or self._unfrozen_bytes > UNFROZEN_BYTES or self._is_sweeping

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
        self._is_sweeping = True
        try:
            gc.collect()
        finally:
            self._is_sweeping = False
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
