"""The watch of a query on a rehearsed object. Only time and other callers can change its result. So it gives other
threads and tasks a moment, if there are any, and then moves the clock."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sized
from math import inf
from typing import Any

from raftkit_core.replicated.running.machine import ReplicatedMachine
from raftkit_core.requests.cluster_time import TICK_SECONDS
from raftkit_core.requests.query_watch import comparable
from raftkit_core.util.waiting import Waiting, current_waiting, pause, run_blocking

MAX_CLOCK_ADVANCES = 10_000
"""Without a timeout, a watch gives up after moving the clock this often without a new result."""
REHEARSAL_POLL_SECONDS = 0.005
QUIET_BEFORE_TIMER_SECONDS = 1.0
QUIET_BEFORE_END_SECONDS = 5.0
"""For how long other callers must have sent no command before a watch moves the clock to a timer, and before it ends
without a result."""

ONE_CALL_AT_A_TIME = threading.RLock()
"""All rehearsals share it, because they replace ``set`` in the module of their class."""


def other_callers() -> set[object]:
    """The other threads and tasks that could run while the caller waits."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()} if current_waiting() is Waiting.IN_LOOP else ()
    return {*threading.enumerate(), *tasks} - {threading.current_thread()}


class RehearsedWatch(Iterator[Any]):
    """Yields the current result of a query, and then each changed one. ``unrelated`` are the threads and tasks that are
    older than the rehearsal, such as those of the test runner."""

    def __init__(
        self,
        machine: ReplicatedMachine,
        read: Callable[[], Any],
        advance_to: Callable[[int], None],
        commands: Sized,
        unrelated: set[object],
    ) -> None:
        self._machine = machine
        self._read = read
        self._advance_to = advance_to
        self._commands = commands
        self._unrelated = unrelated
        self._last: bytes | None = None
        self._deadline_ms = inf
        self._seconds_left = inf
        self._seen_commands = len(commands)
        self._quiet_seconds = 0.0
        self.has_timed_out = False

    def end_after(self, seconds: float) -> None:
        self._deadline_ms = self._machine.time_ms + round(seconds * 1000)
        self._seconds_left = seconds

    def __next__(self) -> Any:
        try:
            return run_blocking(self._awaited_next())
        except StopAsyncIteration:
            raise StopIteration from None

    async def _awaited_next(self) -> Any:
        """Raises: AssertionError if a cluster would wait for ever."""
        machine = self._machine
        steps = 0
        while True:
            with ONE_CALL_AT_A_TIME:
                if (encoded := comparable(result := self._read())) != self._last:
                    self._last = encoded
                    return result
                tick_ms = machine.time_ms + TICK_SECONDS * 1000 if machine.has_read_time else inf
                next_ms = min(machine.next_due_ms() or inf, tick_ms, self._deadline_ms)
                if self._deadline_ms == inf and steps >= MAX_CLOCK_ADVANCES:
                    next_ms = inf
                if not self._waits_for_others(next_ms):
                    self._move_clock(next_ms)
                    steps += 1
                    continue
            await pause(REHEARSAL_POLL_SECONDS)
            self._quiet_seconds += REHEARSAL_POLL_SECONDS
            self._seconds_left -= REHEARSAL_POLL_SECONDS

    def _waits_for_others(self, next_ms: float) -> bool:
        if self._seen_commands != len(self._commands):
            self._seen_commands = len(self._commands)
            self._quiet_seconds = 0.0
        if next_ms == inf and current_waiting() is Waiting.TIMED:
            return True
        # Before a test fails, even the threads of an older pool get their chance.
        others = other_callers() if next_ms == inf else other_callers() - self._unrelated
        most = QUIET_BEFORE_TIMER_SECONDS if next_ms < self._deadline_ms else QUIET_BEFORE_END_SECONDS
        return bool(others) and self._quiet_seconds < most and self._seconds_left > 0

    def _move_clock(self, next_ms: float) -> None:
        if self._machine.time_ms >= self._deadline_ms:
            self.has_timed_out = True
            raise StopAsyncIteration
        if next_ms == inf:
            raise AssertionError("the wait would never end: no timer changes the result of the query")
        self._advance_to(int(next_ms))
