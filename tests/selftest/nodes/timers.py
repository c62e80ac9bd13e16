"""Simulated clients that schedule and cancel timers, and the test oracle for what the timers do.

The replicated class writes what each of its commands did into a journal. The oracle follows that journal with a model
of its own, which knows nothing of how raftkit stores or fires timers.
"""

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any, Literal, NamedTuple

from raftkit_core.errors import RaftError, WaitTimeout
from raftkit_core.replicated.base import Replicated
from raftkit_core.replicated.methods import command, query
from raftkit_core.requests.cluster_time import CURRENT_MS
from raftkit_core.testing.simulation.script import RuntimeAction
from raftkit_core.testing.simulation.sim_cluster import SimCluster
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of

DELAYS_MS = (0, 5, 50, 300, 1000, 2500)
REPEATS = 2
TIMER_SAMPLE_SECONDS = 0.02
TIMER_DELAY_SECONDS_MAX = 3.0
"""Seconds by which the last timer may be late once the faults have ended (rule V30)."""
IDLE_PHASE_SECONDS = 2.5

Fate = Literal["rings", "repeats", "fails", "is undone"]


class Event(NamedTuple):
    """A row of the journal. ``token`` identifies one timer."""

    kind: Literal["set", "cancel", "ring"]
    time_ms: int
    token: int = 0
    key: str | None = None
    delay_ms: int = 0
    request: int = 0
    """The number of the client's request that set the timer; 0 if another timer set it."""
    fails: bool = False


class Alarms(Replicated, name="alarms/1", run_on="all"):
    journal: dict[int, Event]

    @command
    def set(self, key: str | None, delay_ms: int, fate: Fate, request: int, repeats: int = REPEATS) -> None:
        token = self.new_id()
        self._note(Event("set", self.time_ms, token, key, delay_ms, request, fate == "fails"))
        self.after(ms=delay_ms, key=key).ring(token, key, fate, repeats)
        if fate == "is undone":
            raise ValueError("undone")

    @command
    def cancel(self, key: str) -> None:
        self._note(Event("cancel", self.time_ms, key=key))
        self.cancel_timer(key)

    @command
    def ring(self, token: int, key: str | None, fate: Fate, repeats: int) -> None:
        self._note(Event("ring", self.time_ms, token))
        if fate == "fails":
            raise ValueError("fails")
        if fate == "repeats" and repeats:
            self.set(key, 200, fate, 0, repeats - 1)

    @query
    def now(self) -> int:  # type: ignore[override]
        return self.time_ms

    def _note(self, event: Event) -> None:
        self.journal[len(self.journal)] = event


class SimTimers:
    """Sends the timer operations of a scenario, and checks rules S50 to S52, and V30 to V32."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._requests = count(1)
        self._sent_at: dict[int, float] = {}
        """The simulation's time at which each request was sent."""
        self._pending: dict[int, Event] = {}
        """The events that set the timers which must still ring, by token."""
        self.judged_rows = 0
        """The number of journal rows that the model has followed."""
        self._last_token = 0
        self._last_requested: Event | None = None
        """The last row that a client's request has written."""
        self._latest_ms = 0
        """The greatest cluster time that a finished query has returned."""

    # --- clients ------------------------------------------------------------------------------------------------------

    async def call(self, action: RuntimeAction, node: NodeId, timeout: float) -> None:
        """Send one operation to ``node``. Raises: RaftError."""
        pick = action.pick // 100
        if action.kind == "set_timer":
            fates: tuple[Fate, ...] = ("rings", "rings", "rings", "rings", "repeats", "fails", "is undone")
            key = None if pick % 5 == 0 else action.key
            await self.set(node, timeout, key, DELAYS_MS[pick % len(DELAYS_MS)], fates[pick % len(fates)])
        elif action.kind == "cancel_timer":
            await self._at(node, timeout, "cancel", action.key)
        else:
            await self.read_time(node, timeout)

    async def set(
        self, node: NodeId, timeout: float, key: str | None = None, delay_ms: int = 5, fate: Fate = "rings"
    ) -> None:
        request = next(self._requests)
        self._sent_at[request] = self._sim.now
        with suppress(ValueError):
            await self._at(node, timeout, "set", key, delay_ms, fate, request)

    async def read_time(self, node: NodeId, timeout: float) -> int:
        """S52: a query never sees an earlier time than one that had finished before it."""
        before_ms = self._latest_ms
        time_ms: int = await self._at(node, timeout, "now")
        self._sim.trace.seen("time.read")
        if time_ms < before_ms:
            self._sim.oracle.breach("S52", node, f"a query sees the time {time_ms} after another saw {before_ms}")
        self._latest_ms = max(self._latest_ms, time_ms)
        return time_ms

    async def _at(self, node: NodeId, timeout: float, method: str, *arguments: Any) -> Any:
        """Call a method in the process of ``node``, so that the call stands still while that process is paused."""
        sim = self._sim
        if node not in sim.running:
            raise WaitTimeout(f"{node} is down")
        call = getattr(Alarms(sim.raft(node), timeout=timeout), method)(*arguments)
        return await sim.loop.create_task(call, context=sim.context(node).copy())

    # --- the oracle ---------------------------------------------------------------------------------------------------

    def follow(self) -> None:
        """Judge the new rows of the journal, now and at short intervals until the simulation is closed."""
        if not self._sim.is_closed:
            self._sim.loop.call_later(TIMER_SAMPLE_SECONDS, self.follow)
            self._judge_journals()

    def _judge_journals(self) -> None:
        for node in self._sim.running:
            machine: Any = self._sim.machine(node)
            journal = machine.state.journal
            while self.judged_rows < len(journal):
                self._judge(node, journal[self.judged_rows])
                self.judged_rows += 1

    def _judge(self, node: NodeId, event: Event) -> None:
        sim = self._sim
        self._judge_time(node, event)
        if event.kind == "ring":
            self._judge_ring(node, event)
            return
        for earlier in [each for each in self._pending.values() if event.key is not None and each.key == event.key]:
            del self._pending[earlier.token]
            sim.trace.seen("timer.cancelled" if event.kind == "cancel" else "timer.replaced")
        if event.kind == "set":
            if event.token <= self._last_token:
                sim.oracle.breach("S50", node, f"the id {event.token} follows the id {self._last_token}")
            self._last_token = event.token
            if not event.fails:  # a command that fails leaves no row in the journal
                self._pending[event.token] = event

    def _judge_time(self, node: NodeId, event: Event) -> None:
        """S51: since an earlier command was sent, cluster time has not advanced by more than the real time."""
        if (earlier := self._last_requested) is not None:
            passed_ms, real_s = event.time_ms - earlier.time_ms, self._sim.now - self._sent_at[earlier.request]
            if real_s < self._at_least(passed_ms):
                self._sim.oracle.breach("S51", node, f"cluster time advances by {passed_ms} ms within {real_s:.3f} s")
        if event.request:
            self._last_requested = event

    def _judge_ring(self, node: NodeId, event: Event) -> None:
        sim = self._sim
        sim.trace.seen("timer.fired")
        timer = self._pending.pop(event.token, None)
        if timer is None:
            sim.oracle.breach("S50", node, f"timer {event.token} fires, but it was cancelled, undone or has fired")
        elif event.time_ms < _due_ms(timer):
            sim.oracle.breach("S51", node, f"timer {event.token} is due at {_due_ms(timer)}, fires at {event.time_ms}")
        elif timer.request and sim.now < self._sent_at[timer.request] + self._at_least(timer.delay_ms):
            sim.oracle.breach("S51", node, f"timer {event.token} fires before {timer.delay_ms} ms have really passed")
        elif any((_due_ms(each), each.token) < (_due_ms(timer), timer.token) for each in self._pending.values()):
            sim.oracle.breach("S51", node, f"timer {event.token} fires before one that was due earlier")

    def _at_least(self, cluster_ms: float) -> float:
        """The least real seconds in which cluster time advances by ``cluster_ms``, given drift and rounding."""
        return (cluster_ms - 1) / 1000 * (1 - self._sim.config.max_clock_drift)

    # --- after the faults ---------------------------------------------------------------------------------------------

    async def check_ending(self, core: list[NodeId]) -> None:
        """Check that all timers fire (V30), that the cluster then writes nothing (V31), and that a query at one of the
        nodes ``core`` still sees the current time (S52)."""
        sim = self._sim
        seconds = (max(DELAYS_MS) + REPEATS * 200) / 1000
        await asyncio.sleep(seconds + TIMER_DELAY_SECONDS_MAX)
        self._judge_journals()
        if self._pending:
            raise AssertionError(f"V30 the timers {sorted(self._pending)} have not fired; {sim.describe()}")
        leader = await sim.eventually(sim.leader_now, "a leader")
        node = sim.stream("time").choice([each for each in core if sim.agreed([each])] or [leader])
        with suppress(RaftError):
            before_ms = await self.read_time(node, TIMER_DELAY_SECONDS_MAX)
            before = sim.inside(leader).engine.state.last_log_id
            await asyncio.sleep(IDLE_PHASE_SECONDS)
            after = sim.inside(leader).engine.state.last_log_id
            if before is None or after is None or before.leader_id != after.leader_id:
                return
            if after != before:
                raise AssertionError(f"V31 the log grows from {before} to {after}")
            passed_ms = await self.read_time(node, TIMER_DELAY_SECONDS_MAX) - before_ms
            if (passed_ms + CURRENT_MS) / 1000 < self._at_least(IDLE_PHASE_SECONDS * 1000):
                raise AssertionError(
                    f"S52 a query at {node} sees that only {passed_ms} ms of {IDLE_PHASE_SECONDS} s passed"
                )
            sim.trace.seen("time.current")
            await self._continue_a_watch(node)

    async def _continue_a_watch(self, node: NodeId) -> None:
        """V32: a watch of the time that continues at ``node`` after the last entry, as after a failover, goes on."""
        raft = self._sim.raft(node)
        machine: Any = raft.machine
        after = index_of(self._sim.inside(node).applied)
        watch = raft.watch_query(machine.schema.methods["now"].call((), {}), from_revision=after + 1)
        if not await watch.take(timeout=TIMER_DELAY_SECONDS_MAX):
            raise AssertionError(f"V32 a watch at {node} sees no time after entry {after}; {self._sim.describe()}")


def _due_ms(timer: Event) -> int:
    return timer.time_ms + max(timer.delay_ms, 1)
