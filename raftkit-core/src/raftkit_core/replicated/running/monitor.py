"""Counts and times the runs of a class's methods on one node, and logs where they fail or are stuck."""

import logging
import time
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from traceback import walk_stack, walk_tb
from types import FrameType

from msgspec.structs import replace

from raftkit_core.replicated.encoding.refusals import application_frames, is_unexpected
from raftkit_core.replicated.encoding.values import UserValue
from raftkit_core.replicated.schema import Method, Schema
from raftkit_core.types.metrics import METHOD_BOUNDS, MethodStats
from raftkit_core.util.method_threads import MethodThread

monotonic = partial(time.monotonic)
"""Wrapped, because freezegun would replace the function itself, and then no method would ever seem slow."""

log = logging.getLogger("raftkit")

TRACEBACK_INTERVAL_SECONDS = 60.0
"""The minimum interval between two tracebacks of one place in the code."""


class MethodMonitor:
    """The statistics of each method. The copies of a machine share them, even in other threads."""

    def __init__(self, schema: Schema) -> None:
        self.now: Callable[[], float] = monotonic
        """A node in virtual time replaces this."""
        self._machine = schema.name
        self._stats = {
            name: MethodStats(name=name, kind="query" if name in schema.queries else "command")
            for name in schema.methods
        }
        self._logged: dict[tuple[str, str], tuple[float, int]] = {}
        """For each method and failure, the time of its last traceback, and the number left out since."""
        self._stuck: list[tuple[str, MethodThread[UserValue]]] = []
        self._uses_thread: dict[str, Callable[[str], bool]] = {}

    def watch_threads(self, kind: str, uses_thread: Callable[[str], bool]) -> None:
        """``uses_thread`` tells by its name whether a method of ``kind``, "command" or "query", now runs in a thread.
        It is asked only for the statistics, so a call costs nothing more."""
        self._uses_thread[kind] = uses_thread

    def ran(self, name: str, began: float) -> None:
        stats = self._stats[name]
        seconds = self.now() - began
        stats.calls += 1
        stats.seconds += seconds
        stats.buckets[bisect_left(METHOD_BOUNDS, seconds)] += 1
        if seconds > stats.longest_seconds:
            stats.longest_seconds = seconds

    def failed(self, name: str, failure: str) -> None:
        """Count a failure. Monitoring shows ``failure``, so it must not quote data."""
        if (stats := self._stats.get(name)) is not None:  # a timer may name a method of another release
            stats.failures += 1
            stats.last_failure = failure

    def raised(self, method: Method, error: BaseException) -> None:
        """Count and log a method's exception. Only an unexpected one is logged above the debug level."""
        level = logging.DEBUG
        text = f"{self._machine}: {method.name}() failed and changed nothing"
        if is_unexpected(error):
            failure = type(error).__name__ + _location(list(walk_tb(error.__traceback__)))
            self.failed(method.name, failure)
            logged_at, skipped = self._logged.get(key := (method.name, failure), (-inf, 0))
            if self.now() - logged_at < TRACEBACK_INTERVAL_SECONDS:
                self._logged[key] = logged_at, skipped + 1
            else:
                self._logged[key] = (self.now(), 0)
                level = logging.ERROR
                text += f" ({skipped} more since the last traceback)" if skipped else ""
        else:
            self._stats[method.name].refusals += 1
        with suppress(Exception):  # formatting a user's exception may itself raise
            log.log(level, "%s", text, exc_info=error)

    def abandoned(self, name: str, thread: MethodThread[UserValue]) -> None:
        """Record a run for which nobody waits any more. It is stuck until its thread ends."""
        self._stuck = [each for each in self._stuck if not each[1].done()]
        if (frame := thread.frame()) is not None:
            self._stuck.append((name, thread))
            location = _location(list(walk_stack(frame))[::-1])
            log.warning("%s: %s() is stuck%s, and ends only when it next uses the state", self._machine, name, location)

    def stats(self) -> list[MethodStats]:
        stuck = [name for name, thread in self._stuck if not thread.done()]
        return [
            replace(each, stuck=stuck.count(each.name), buckets=each.buckets[:], runs_in=self._runs_in(each))
            for each in self._stats.values()
        ]

    def _runs_in(self, stats: MethodStats) -> str:
        if not stats.calls:
            return ""
        uses_thread = self._uses_thread.get(stats.kind)
        return "thread" if uses_thread is not None and uses_thread(stats.name) else "loop"


def _location(stack: list[tuple[FrameType, int]]) -> str:
    """Name the last line of the application in ``stack``, as in " at shop.py:12"; empty if there is none."""
    for frame, line in reversed(application_frames(stack)):
        return f" at {Path(frame.f_code.co_filename).name}:{line}"
    return ""
