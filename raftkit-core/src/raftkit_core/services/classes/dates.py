"""The date of a class, ``self.now``: the median of the voters' clocks, so that one wrong clock of three does no harm.

Every node reads the voters' clocks in a *round* every ten seconds, and keeps the result as an *offset*: the date minus
its own monotonic time. So a command needs no round trip, a new leader knows the date already, and queries on followers
get the same date. A round ends in one of three ways:

1. A quorum agrees with the node's own clock, which it then *trusts*. So does the only voter of a cluster.
2. A quorum agrees with the date so far, which goes on.
3. Otherwise the median decides. Each silent voter counts as the date so far, and so does the decider of a tie. So a
   clock that has jumped loses. Without any date so far the earlier one wins, because a late timer can still fire. But
   one before the last command in the log is out, as after a boot without a battery: a timer that was set by it would
   fire early.

Calls wait for a round after the node's start, after a change of the voters, and when a trusted clock leaves the date.
That may be a fault, or all machines may have been paused, which stops their monotonic clocks. A node without a leader
decides nothing alone, because it may be the first to be resumed.
"""

import asyncio
import logging
from collections.abc import Mapping
from math import inf
from statistics import median_low
from typing import NamedTuple

from raftkit_core.errors import BadRequest, WaitTimeout
from raftkit_core.replicated.leader.machine import LeaderMachine
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.runtime.views import QueueView
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership
from raftkit_core.types.operations import ClockReading, ReadClock
from raftkit_core.util.timeouts import cancelled, in_step, until_set

log = logging.getLogger("raftkit")

TOLERANCE_SECONDS = 2.0
"""Clocks that differ by less agree. A reading must arrive within this time."""
JUMP_SECONDS = 1.0
"""A trusted clock that has left the date by more needs a new round."""
STEP_SECONDS = 0.5
"""A smaller change of the median is ignored, and a clock must come this much closer to become trusted. Otherwise the
error of each reading would make the date step back and forth."""
ROUND_SECONDS = 10.0
CHECK_SECONDS = 1.0
"""The time between two looks at the node's own clock, and between its rounds while it does not trust that."""


class _Offsets(NamedTuple):
    """Those of a voter's clock, and of the date that it has agreed. Both are None for raftkit 0.1.25."""

    clock: float | None = None
    date: float | None = None


class Dates:
    """Gives ``machine`` its date."""

    def __init__(self, host: ServiceHost, core: QueueView, machine: LeaderMachine, reads: LinearizableReads) -> None:
        self._host = host
        self._core = core
        self._engine = core.engine
        self._clock = core.clock
        self._recent = machine.recent
        self._membership: Membership | None = None
        self._others: tuple[NodeId, ...] = ()
        """The other voters."""
        self._agreed: float | None = None
        """The offset of the date so far."""
        self._is_trusted = False
        self._is_settled = False
        """Whether a round with these voters has ended."""
        self._failing_since = inf
        """Since when no quorum answers, although this node has a leader."""
        self._is_reported = False
        self._wanted = asyncio.Event()
        self._has_settled = asyncio.Event()
        self._readings: dict[asyncio.Task[_Offsets | None], None] = {}
        machine.wall = self.date
        machine.knows_date = self.is_current
        reads.wait_for_date = self._wait
        host.handle(ReadClock, self._answer, ClockReading)
        host.run(self._run, "dates")

    def date(self) -> float:
        """Seconds since the epoch. A command's thread may call this."""
        own = self._clock.wall()
        if self._agreed is None or not self._others:
            return own
        agreed = self._clock.monotonic() + self._agreed
        return own if self._is_trusted and abs(own - agreed) <= TOLERANCE_SECONDS else agreed

    def is_current(self) -> bool:
        """Whether calls may use :meth:`date`. If not, a round is under way."""
        self._follow_voters()
        if not self._others or (self._is_settled and not self._has_left_date()):
            return True
        self._wanted.set()
        return False

    def clock_ahead_s(self) -> int:
        """See ``NodeStatus.clock_ahead_s``."""
        seconds = self._clock.wall() - self.date()
        return round(seconds) if abs(seconds) > TOLERANCE_SECONDS else 0

    async def _wait(self, timeout: float) -> None:
        """Return when the date is current. Raises: WaitTimeout."""
        deadline = self._host.now() + timeout
        while not self.is_current():
            if (left := deadline - self._host.now()) <= 0:
                raise WaitTimeout(f"{self._host.node_id} has not learnt the date from the other voters in time")
            await until_set(self._has_settled, min(left, self._poll_seconds))

    async def _answer(self, request: ReadClock, timeout: float) -> ClockReading:
        return ClockReading(self._clock.wall(), None if self._agreed is None else self.date())

    def _own_offset(self) -> float:
        return self._clock.wall() - self._clock.monotonic()

    def _has_left_date(self) -> bool:
        return self._is_trusted and self._agreed is not None and abs(self._own_offset() - self._agreed) > JUMP_SECONDS

    def _follow_voters(self) -> None:
        if (membership := self._engine.effective) is not self._membership:
            self._membership = membership
            others = tuple(each for each in membership.voter_ids if each != self._host.node_id)
            if others != self._others:
                self._others = others
                self._is_settled = False

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        engine = self._engine
        now = self._host.now
        asked = None
        next_at = 0.0
        try:
            while True:
                self._follow_voters()
                situation = self._others, engine.known_leader
                if not self._others:
                    if engine.effective.voter_ids:
                        self._settle(self._own_offset())
                elif situation != asked or now() >= next_at or (self._has_left_date() and self._is_settled):
                    asked = situation
                    if not await self._round():
                        asked = None
                        continue
                    next_at = now() + self._pause_seconds()
                self._wanted.clear()
                await until_set(self._wanted, in_step(CHECK_SECONDS) if self._is_settled else self._poll_seconds)
        finally:
            await cancelled(*self._readings)

    @property
    def _poll_seconds(self) -> float:
        return self._engine.config.heartbeat_interval

    def _pause_seconds(self) -> float:
        if not self._is_settled:
            return self._poll_seconds if self._has_leader() else CHECK_SECONDS
        return ROUND_SECONDS if self._is_trusted and self._failing_since == inf else CHECK_SECONDS / 2

    def _has_leader(self) -> bool:
        engine = self._engine
        now = self._host.now()
        return now < engine.quorum_lease_until(now) if engine.is_leader else engine.hears_leader(now)

    async def _round(self) -> bool:
        """Return False if another round must begin at once, because the readings so far may be outdated."""
        others = self._others
        leader = self._engine.known_leader
        had_leader = self._has_leader()
        began = self._host.now()
        began_wall = self._clock.wall()
        self._is_settled &= not self._has_left_date()
        asked = {self._begin_reading(node): node for node in others}
        answers: dict[NodeId, _Offsets] = {}
        while asked:
            await asyncio.wait(asked, timeout=self._poll_seconds, return_when=asyncio.FIRST_COMPLETED)
            self._follow_voters()
            # A clock that stands still has not jumped, or it would end every round that waits for a silent voter.
            has_jumped = not -JUMP_SECONDS <= self._clock.wall() - began_wall <= self._host.now() - began + JUMP_SECONDS
            if has_jumped or others != self._others or leader != self._engine.known_leader:
                return False
            for task in [each for each in asked if each.done()]:
                node = asked.pop(task)
                if (answer := task.result()) is not None:
                    answers[node] = answer
            if (offset := self._confirmed(answers)) is not None:
                self._settle(offset)
                return True
        if not self._engine.effective.is_quorum({self._host.node_id, *answers}):
            self._note_failure(began if had_leader and self._has_leader() else None)
        elif self._agreed is not None or self._has_applied_log():
            self._settle(self._median(answers))
        return True

    def _has_applied_log(self) -> bool:
        """Until then, a node that has started does not know the date of the last command. Its calls wait anyway."""
        applied = self._core.worker.applied
        return self._has_leader() and applied is not None and applied.term == self._engine.vote.term

    def _begin_reading(self, node: NodeId) -> asyncio.Task[_Offsets | None]:
        """A reading goes on after its round ends, because cancelling it would abort a connection that is opening."""
        task = asyncio.Task(self._read(node))
        self._readings[task] = None
        task.add_done_callback(self._readings.pop)
        return task

    async def _read(self, node: NodeId) -> _Offsets | None:
        """None if ``node`` does not answer in time."""
        began = self._host.now()
        try:
            reading: ClockReading = await self._host.ask(node, ReadClock(), TOLERANCE_SECONDS)
        except BadRequest:
            return _Offsets()
        except Exception:  # whatever a transport raises, it must not stop the node
            return None
        ended = self._host.now()
        if ended - began > TOLERANCE_SECONDS:
            return None
        read_at = (began + ended) / 2
        return _Offsets(reading.clock - read_at, None if reading.date is None else reading.date - read_at)

    def _clocks(self, answers: Mapping[NodeId, _Offsets]) -> dict[NodeId, float]:
        clocks = {node: each.clock for node, each in answers.items() if each.clock is not None}
        if self._engine.effective.is_voter(self._host.node_id):
            clocks[self._host.node_id] = self._own_offset()
        return clocks

    def _confirmed(self, answers: Mapping[NodeId, _Offsets]) -> float | None:
        """The offset of this node's clock, or else of the date so far, if a quorum agrees with it."""
        clocks = self._clocks(answers)

        def has_quorum(offset: float, tolerance: float) -> bool:
            agreeing = {node for node, each in clocks.items() if abs(each - offset) <= tolerance}
            return self._engine.effective.is_quorum(agreeing)

        stays_trusted = self._is_trusted and not self._has_left_date()
        if has_quorum(own := self._own_offset(), TOLERANCE_SECONDS - (0 if stays_trusted else STEP_SECONDS)):
            return own
        if self._agreed is not None and has_quorum(self._agreed, TOLERANCE_SECONDS):
            return self._agreed
        return None

    def _median(self, answers: Mapping[NodeId, _Offsets]) -> float:
        # Beside raftkit 0.1.25 there may be no date so far, and a tie would let a follower's wrong clock spread.
        if not answers or any(each.clock is None for each in answers.values()):
            return self._own_offset()
        offsets = list(self._clocks(answers).values())
        so_far = self._agreed
        if so_far is None:  # a node that starts takes it from another
            earliest = self._recent.last_date - self._clock.monotonic() - TOLERANCE_SECONDS
            dates = [each.date for each in answers.values() if each.date is not None and each.date >= earliest]
            if not dates:
                return median_low([each for each in offsets if each >= earliest] or offsets)
            so_far = min(dates)
        offsets += [so_far] * (len(self._others) - len(answers))
        if len(offsets) % 2 == 0:
            offsets.append(so_far)
        median = median_low(offsets)
        return so_far if abs(median - so_far) <= STEP_SECONDS else median

    def _note_failure(self, began: float | None) -> None:
        """No quorum has answered. ``began`` is the time of that round, if this node has had a leader throughout. Then
        only the readings fail, and calls must not wait for ever: the date so far goes on, or else the node's own."""
        self._failing_since = inf if began is None else min(began, self._failing_since)
        if self._host.now() - self._failing_since >= TOLERANCE_SECONDS:
            self._is_trusted &= not self._has_left_date()
            self._release_calls()

    def _settle(self, offset: float) -> None:
        self._agreed = offset
        self._is_trusted = abs(self._own_offset() - offset) <= STEP_SECONDS
        self._failing_since = inf
        self._release_calls()
        if (seconds := self.clock_ahead_s()) and not self._is_reported:
            side = "ahead of" if seconds > 0 else "behind"
            text = "node %s: its clock is %d s %s the other voters, so it uses their date"
            log.warning(text, self._host.node_id, abs(seconds), side)
        self._is_reported = bool(seconds)

    def _release_calls(self) -> None:
        if not self._is_settled:
            self._is_settled = True
            self._has_settled.set()
            self._has_settled = asyncio.Event()
            self._core.notify(lambda now: None)  # the loop then looks at the held commands
