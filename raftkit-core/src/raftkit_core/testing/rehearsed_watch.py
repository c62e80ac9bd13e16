"""The watch of a query on a rehearsed object. Only time can change its result, so it moves the clock to wait."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from typing import Any

from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.services.cluster_time import TICK_SECONDS
from raftkit_core.services.query_watch import comparable

MAX_CLOCK_ADVANCES = 10_000
"""Without a timeout, a watch gives up after moving the clock this often without a new result."""


class RehearsedWatch(Iterator[Any]):
    """Yields the current result of a query, and then each changed one."""

    def __init__(self, machine: ReplicatedMachine, read: Callable[[], Any], advance_to: Callable[[int], None]) -> None:
        self._machine = machine
        self._read = read
        self._advance_to = advance_to
        self._last: bytes | None = None
        self._deadline_ms = inf
        self.has_timed_out = False

    def end_after(self, seconds: float) -> None:
        self._deadline_ms = self._machine.time_ms + round(seconds * 1000)

    def __next__(self) -> Any:
        """Raises: AssertionError if a cluster would wait for ever."""
        machine, steps = self._machine, 0
        while (encoded := comparable(result := self._read())) == self._last:
            if machine.time_ms >= self._deadline_ms:
                self.has_timed_out = True
                raise StopIteration
            tick_ms = machine.time_ms + TICK_SECONDS * 1000 if machine.has_read_time else inf
            next_ms = min(machine.next_due_ms() or inf, tick_ms, self._deadline_ms)
            steps += 1
            if self._deadline_ms == inf and (next_ms == inf or steps > MAX_CLOCK_ADVANCES):
                raise AssertionError("the wait would never end: no timer changes the result of the query")
            self._advance_to(int(next_ms))
        self._last = encoded
        return result
