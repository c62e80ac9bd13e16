"""Planted bugs in timers, and in the time that queries see."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkit_core.engine.leader import Leader
from raftkit_core.engine.log_times import LogTimes
from raftkit_core.replicated.running.machine import Fired, ReplicatedMachine
from raftkit_core.replicated.tracking.timers import Fire, Timer, Timers
from raftkit_core.services import reads
from raftkit_core.services.leadership import Leadership
from raftkit_core.services.timers import TimerService
from raftkit_core.services.watched_queries import WatchedQueries
from raftkit_core.testing.simulation.mutants.mutant import Harm, Patch, mutant
from raftkit_core.types.log_id import index_of

Plant = Callable[[Patch], None]


def _timer_mutant(id: str, harm: Harm, what: str) -> Callable[[Plant], Plant]:
    return mutant(id, harm, "runtime", what, profile="timers")


@_timer_mutant("timer-is-not-checked", "safety", "An entry fires the earliest timer, even if that is not due.")
def _(patch: Patch) -> None:
    take: Any = patch.set(Timers, "take", lambda self, fire, time_ms: take(self, fire, 2**62))


@_timer_mutant("timer-is-not-cancelled", "safety", "Cancelling a timer does nothing.")
def _(patch: Patch) -> None:
    patch.set(Timers, "cancel", lambda self, transaction, key: self.get(key) is not None)


@_timer_mutant("timer-outlives-rollback", "safety", "A command that fails keeps the timers that it has scheduled.")
def _(patch: Patch) -> None:
    def add(self: Timers, transaction: Any, timer: Timer) -> None:
        original(self, transaction, timer)
        self.commit()

    original = patch.set(Timers, "add", add)


@_timer_mutant("timer-fires-again", "safety", "A timer stays if its command succeeds without replacing it.")
def _(patch: Patch) -> None:
    def fire(self: ReplicatedMachine, command: Fire) -> Fired:
        fired: Fired = original(self, command)
        if fired.timer is not None and fired.refusal is None and self.timers.get(fired.timer.key) is None:
            self.timers._insert(fired.timer)
        return fired

    original = patch.set(ReplicatedMachine, "fire", fire)


@_timer_mutant("snapshot-lacks-timers", "safety", "A snapshot has the last id, but not the timers.")
def _(patch: Patch) -> None:
    frames: Any = patch.set(Timers, "frames", lambda self: iter(list(frames(self))[:1]))


@_timer_mutant("election-moves-the-clock", "safety", "A new leader adds half a second to the cluster time.")
def _(patch: Patch) -> None:
    time_ms: Any = patch.set(Leader, "time_ms", lambda self, now, last: max(last, time_ms(self, now, 0) + 500))


@_timer_mutant("time-outlives-truncation", "safety", "A new leader continues from the time of a discarded entry.")
def _(patch: Patch) -> None:
    patch.set(LogTimes, "truncate", lambda self, since: None)


@_timer_mutant("timers-stop-at-failover", "liveness", "A node fires timers only if it was the cluster's first leader.")
def _(patch: Patch) -> None:
    async def run(self: TimerService, leadership: Leadership) -> None:
        if index_of(leadership._core.engine.noop_log_id) < 2:
            await original(self, leadership)

    original: Any = patch.set(TimerService, "_run", run)


@_timer_mutant("ticks-never-end", "liveness", "The leader keeps writing ticks when no timer is left.")
def _(patch: Patch) -> None:
    due_ms: Any = patch.set(ReplicatedMachine, "next_due_ms", lambda self: due_ms(self) or 2**62)


@_timer_mutant("query-sees-old-time", "safety", "A query that reads the time accepts one of any age.")
def _(patch: Patch) -> None:
    patch.set(reads, "CURRENT_MS", 2**62)


@_timer_mutant(
    "continued-watch-hangs", "liveness", "A continued watch of the time waits for a tick that nobody asks for."
)
def _(patch: Patch) -> None:
    patch.set(WatchedQueries, "reached", lambda self, watched: self._core.worker.wait_applied(watched.next_index))
