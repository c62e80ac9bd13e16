"""Keeps a slow command from blocking the leader's event loop, and so from causing an election.

A command runs in a thread, for which the loop waits only briefly. A thread costs more than most commands, so a method
that has often been quick runs in the loop. If it is slow after all, it may depose that leader, but no second one: calls
that may be retries from before the election always get a thread, and so do the timers that ``TimerGuard`` has marked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from math import inf
from time import process_time
from typing import TypeVar

from raftkit_core.sessions.state import MAX_RESULTS
from raftkit_core.types.entry import Envelope
from raftkit_core.util.method_threads import MethodThread

T = TypeVar("T")

QUICK_SECONDS = 0.005
QUICK_RUNS = 32
"""A method runs in the event loop after this many runs within ``QUICK_SECONDS``."""
PATIENCE_SECONDS = 0.05
"""How long the event loop waits for a command's thread. A method that took longer must prove itself quick again."""


class SlowMethods:
    """What this node knows of the speed of each method. A method is identified by the type of its calls, or by its
    name when a timer runs it."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.quick: set[type | str] = set()
        """The methods that run in the event loop."""
        self._quick_runs: defaultdict[type | str, float] = defaultdict(int)
        self._abandoned: dict[type, list[Future[bytes]]] = {}
        self._first_index = 0
        self._first_floors: dict[int, int] = {}
        """For each session that is older than this leadership, the first floor that it acknowledged here."""
        self._looked_at = now(), process_time()

    def begin_leadership(self, first_index: int) -> None:
        self._first_index, self._first_floors = first_index, {}

    def may_be_carried_over(self, call: Envelope) -> bool:
        """Whether a session may have sent ``call`` to an earlier leader."""
        if call.session > self._first_index:
            return False
        return call.serial <= self._first_floors.setdefault(call.session, call.acknowledged_floor) + MAX_RESULTS

    def note(self, method: type | str, seconds: float) -> None:
        if seconds <= QUICK_SECONDS:
            self._quick_runs[method] += 1
            if self._quick_runs[method] >= QUICK_RUNS:
                self.quick.add(method)
        elif seconds > PATIENCE_SECONDS:
            self._quick_runs[method] = min(self._quick_runs[method], 0)
            self.quick.discard(method)

    def note_too_slow(self, method: type | str) -> None:
        """Never again run ``method`` in the event loop."""
        self._quick_runs[method] = -inf
        self.quick.discard(method)

    def note_stuck(self, command_type: type, thread: Future[bytes]) -> None:
        """Record a run that was too slow, and cannot be stopped."""
        self._abandoned.setdefault(command_type, []).append(thread)

    def stuck_runs(self, command_type: type) -> int:
        """The number of runs that were too slow, and have not ended yet."""
        threads = self._abandoned.get(command_type, [])
        threads[:] = [each for each in threads if not each.done()]
        return len(threads)

    def idle_seconds(self) -> float:
        """Return the time since the last call if the process has spent most of it without the CPU, and otherwise 0."""
        (began, cpu_began), self._looked_at = self._looked_at, (self._now(), process_time())
        seconds = self._looked_at[0] - began
        return seconds if self._looked_at[1] - cpu_began < seconds / 2 else 0.0

    def in_thread(self, run: Callable[[], T]) -> MethodThread[T]:
        """Start ``run`` in a thread, and wait for it up to ``PATIENCE_SECONDS``."""
        until = self._now() + PATIENCE_SECONDS
        thread = MethodThread(run, "raftkit-command")
        thread.block(self._now, until)
        return thread
