"""Mutants in timers, and in the time that queries see."""

from typing import Any

from raftkit_core.engine.leader import Leader
from raftkit_core.engine.log_times import LogTimes
from raftkit_core.replicated.running.machine import Fired, ReplicatedMachine
from raftkit_core.replicated.tracking.timers import Fire, Timer, Timers
from raftkit_core.requests import reads
from raftkit_core.requests.leadership import Leadership
from raftkit_core.services.classes.timers import TimerService
from raftkit_core.services.classes.watched_queries import WatchedQueries
from raftkit_core.types.log_id import index_of
from selftest.mutants.mutant import Patch, mutant


@mutant("timer-is-not-checked", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """An entry fires the earliest timer, even if that is not due."""
    take: Any = patch.set(Timers, "take", lambda self, fire, time_ms, date_ms: take(self, fire, 2**62, date_ms))


@mutant("timer-is-not-cancelled", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """Cancelling a timer does nothing."""
    patch.set(Timers, "cancel", lambda self, transaction, key: self.get(key) is not None)


@mutant("timer-outlives-rollback", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A command that fails keeps the timers that it has scheduled."""

    def add(self: Timers, transaction: Any, timer: Timer) -> None:
        original(self, transaction, timer)
        self.commit()

    original = patch.set(Timers, "add", add)


@mutant("timer-fires-again", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A timer stays if its command succeeds without replacing it."""

    def fire(self: ReplicatedMachine, command: Fire) -> Fired:
        fired: Fired = original(self, command)
        if fired.timer is not None and fired.refusal is None and self.timers.get(fired.timer.key) is None:
            self.timers._insert(fired.timer)
        return fired

    original = patch.set(ReplicatedMachine, "fire", fire)


@mutant("snapshot-lacks-timers", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A snapshot has the last id, but not the timers."""
    frames: Any = patch.set(Timers, "frames", lambda self: iter(list(frames(self))[:1]))


@mutant("election-moves-the-clock", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A new leader adds half a second to the cluster time."""
    time_ms: Any = patch.set(Leader, "time_ms", lambda self, now, last: max(last, time_ms(self, now, 0) + 500))


@mutant("time-outlives-truncation", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A new leader continues from the time of a discarded entry."""
    patch.set(LogTimes, "truncate", lambda self, since: None)


@mutant("timers-stop-at-failover", "liveness", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A node fires timers only if it was the cluster's first leader."""

    async def run(self: TimerService, leadership: Leadership) -> None:
        if index_of(leadership._core.engine.noop_log_id) < 2:
            await original(self, leadership)

    original: Any = patch.set(TimerService, "_run", run)


@mutant("ticks-never-end", "liveness", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """The leader keeps writing ticks when no timer is left."""
    due_ms: Any = patch.set(ReplicatedMachine, "next_due_ms", lambda self: due_ms(self) or 2**62)


@mutant("query-sees-old-time", "safety", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A query that reads the time accepts one of any age."""
    patch.set(reads, "CURRENT_MS", 2**62)


@mutant("continued-watch-hangs", "liveness", "runtime", profile="timers")
def _(patch: Patch) -> None:
    """A continued watch of the time waits for a tick that nobody asks for."""
    patch.set(WatchedQueries, "reached", lambda self, watched: self._core.worker.wait_applied(watched.next_index))
