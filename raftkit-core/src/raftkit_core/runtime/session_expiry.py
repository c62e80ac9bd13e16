"""Expires the sessions of dead clients, on the leader, so that their locks are released. A session never expires before
its time to live is over.

The leader expires sessions by proposing a log entry. It does so only while its lease is valid, that is, while a quorum
has recently confirmed it. Keep-alives for these sessions wait until the entry is applied.

A new leader gives every session its full time to live, counted from when the leader's first entry is applied. A leader
whose lease was interrupted also starts afresh, because a paused process cannot know which clients are alive.

A leadership transfer is the exception: the old leader sends the sessions' remaining times to the new leader. The new
leader uses them only if no entry was added between the transfer request and its own first entry. So if the old leader
must renew a session after sending the times, it first commits an entry to invalidate them.
"""

from collections.abc import Callable
from heapq import heappop, heappush, nsmallest
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from raftkit_core.engine.engine import Engine
from raftkit_core.runtime.engine_view import EngineView
from raftkit_core.runtime.leading import Leading
from raftkit_core.system.commands import ExpireSessions, NoteWallClock
from raftkit_core.system.machine import EVICTION_LEVEL, SYSTEM_MACHINE, SystemMachine, system_payload
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import TransferLeaderRequest
from raftkit_core.util.waiting_calls import WaitingCalls

PASSED_ON_MAX = 240
"""Maximum number of sessions whose remaining time to live is sent with a leadership transfer request. It keeps the
request within 4 KiB. The sessions that have used up the largest part of their time to live are chosen."""
EXPIRED_AT_ONCE = 1000
"""Maximum number of sessions in one expiry entry."""


class _Inherited(NamedTuple):
    """A received leadership transfer request, which carries the sessions' remaining times to live, and when it
    arrived."""

    request: TransferLeaderRequest
    at: float


class SessionKeeper:
    """Session deadlines on the leader; does nothing on other nodes."""

    def __init__(self, system: SystemMachine, leading: Leading, with_held_writes: Callable[[], set[int]] = set) -> None:
        self._with_held_writes = with_held_writes
        """Returns the sessions whose expiry would overtake their own writes."""
        self._system = system
        self._leading = leading
        self._leadership = 0
        self._since: float | None = None
        """The start of the steady leadership in which the deadlines were set; None if they do not count."""
        self._newest = 0
        self._deadlines: dict[int, float] = {}
        self._order: list[tuple[float, int]] = []
        """A heap of ``(deadline, session id)``, with each session in it once. A renewal does not update the heap, so a
        deadline here may be earlier than the real one."""
        self._expiring: dict[int, LogId] = {}
        self.keep_alives = WaitingCalls()
        """The sessions whose keep-alive waits for its response. They do not expire."""
        self._inherited: _Inherited | None = None
        self._passed_on = (0, -1)
        """When this node last sent the sessions' remaining times to live to the target of a leadership transfer, as
        ``(number of its period as leader, its last log index)``. See :meth:`has_passed_on`."""
        self._noted = 0
        """The number of the last period as leader in which this node wrote its wall-clock time into the log."""

    def pass_on(self, leadership: int, request: TransferLeaderRequest, now: float) -> TransferLeaderRequest:
        """Add the sessions' remaining times to live to a leadership transfer request. A session whose keep-alive
        waits here is left out, so that it gets a full one."""
        if leadership != self._leadership or self._since is None:
            return request
        self._passed_on = leadership, index_of(request.last_log_id)
        sessions = self._system.sessions
        left = {
            known: max(ceil((at - now) * 1000), 0)
            for known, at in self._deadlines.items()
            if known in sessions and known not in self.keep_alives
        }
        silent = nsmallest(PASSED_ON_MAX, left, key=lambda known: left[known] / sessions.ttl_ms(known))
        return replace(request, sessions_left_ms={known: left[known] for known in silent})

    def has_passed_on(self, committed: LogId | None) -> bool:
        """Whether the target of a leadership transfer may still use the remaining times to live that this leader sent
        it. If so, this leader must not confirm a renewal, because the target would not know of it."""
        leadership, last_index = self._passed_on
        return leadership == self._leadership and index_of(committed) <= last_index

    def inherit(self, request: TransferLeaderRequest, now: float) -> None:
        """Keep the sessions' remaining times to live from a transfer request. They are used if this node wins the
        election that the request starts."""
        self._inherited = _Inherited(request, now)

    def _inherited_deadlines(self, engine: EngineView, now: float) -> dict[int, float]:
        inherited, self._inherited = self._inherited, None
        if inherited is None or (noop := engine.noop_log_id) is None:
            return {}
        request, at = inherited
        is_that_election = noop.term == request.vote.term + 1 and now - at < engine.config.election_timeout_max
        if not is_that_election or engine.log_id_at(noop.index - 1) != request.last_log_id:
            return {}
        return {known: at + left_ms / 1000 for known, left_ms in request.sessions_left_ms.items()}

    def needs_wall_clock(self, engine: EngineView) -> bool:
        return engine.period not in (0, self._noted) and self._system.level(SYSTEM_MACHINE) >= EVICTION_LEVEL

    def note_wall_clock(self, engine: Engine, wall: Callable[[], float], now: float) -> None:
        """Propose an entry with this node's wall-clock time, once each time that it becomes leader. The ages of locks
        are computed from that time."""
        if self.needs_wall_clock(engine):
            payload = system_payload(NoteWallClock(int(wall() * 1000)))
            if isinstance(engine.handle_client_write([payload], now), LogId):
                self._noted = engine.period

    @property
    def idle_until(self) -> float:
        """No session is due before this time."""
        return self._order[0][0] if self._order and self._since is not None else float("inf")

    def expiry_of(self, session_id: int) -> LogId | None:
        """The entry in this leader's log that expires the session; None if there is none."""
        return self._expiring.get(session_id)

    def follow(self, engine: EngineView, now: float) -> bool:
        """Update the session deadlines after changes of this node's role and of the open sessions. Returns whether this
        node may expire sessions now."""
        if engine.period != self._leadership:
            self._leadership = engine.period
            self._since = None
            self._expiring.clear()
        before, self._since = self._since, self._leading.follow(now)
        if self._since is None:
            return False
        inherited: dict[int, float] = {}
        if self._since != before:
            self._newest = 0
            inherited = self._inherited_deadlines(engine, now)
            self._deadlines.clear()
            self._order.clear()
            self._forget_expired()
        for session_id in self._system.sessions.newer_than(self._newest):
            self._newest = session_id
            deadline = inherited.get(session_id, now + self._system.sessions.ttl_ms(session_id) / 1000)
            self._deadlines[session_id] = deadline
            heappush(self._order, (deadline, session_id))
        return True

    def is_evicted(self, session_id: int) -> bool:
        return self._system.sessions.details(session_id).is_evicted

    def renew(self, session_id: int, now: float) -> None:
        """Restart the session's time to live, because its client is alive. This does not cancel an expiry that is
        already proposed."""
        if self._inherited is not None:
            self._inherited.request.sessions_left_ms.pop(session_id, None)
        if session_id in self._deadlines and session_id in self._system.sessions and not self.is_evicted(session_id):
            self._deadlines[session_id] = now + self._system.sessions.ttl_ms(session_id) / 1000

    def expire(self, engine: Engine, now: float) -> None:
        """Propose the expiry of sessions whose clients were silent for their time to live."""
        due = (self._order or self._system.sessions) and self.due(engine, now)
        if due:
            first = engine.handle_client_write([system_payload(ExpireSessions(due))], now)
            if isinstance(first, LogId):
                self.proposed(due, first)

    def due(self, engine: Engine, now: float) -> tuple[int, ...]:
        """The sessions to expire now. Later calls return a session again until it is passed to :meth:`proposed` or
        :meth:`renew`."""
        if not self.follow(engine, now):
            return ()
        sessions = self._system.sessions
        heap = self._order
        if len(heap) > 2 * len(sessions) + 64:
            # Drop closed sessions, which would otherwise stay in memory until their deadline.
            self._deadlines = {known: at for known, at in self._deadlines.items() if known in sessions}
            heap[:] = sorted((at, known) for known, at in self._deadlines.items())
            self._forget_expired()
        due: list[int] = []
        while heap and heap[0][0] <= now and len(due) < EXPIRED_AT_ONCE:
            _, session_id = heappop(heap)
            if session_id in self.keep_alives:
                self.renew(session_id, now)
            deadline = self._deadlines[session_id]
            if session_id not in sessions:
                del self._deadlines[session_id]
                self._expiring.pop(session_id, None)
            elif session_id in self._expiring:
                heappush(heap, (now + 1.0, session_id))
            elif deadline > now:
                heappush(heap, (deadline, session_id))
            else:
                due.append(session_id)
        writing = self._with_held_writes() if due else ()
        postponed = {each for each in due if each in writing and self._may_outlive_its_client(each)}
        for session_id in due:
            heappush(heap, (now + 1.0 if session_id in postponed else now, session_id))
        return tuple(each for each in due if each not in postponed)

    def _may_outlive_its_client(self, session_id: int) -> bool:
        """Whether the expiry may wait for the session's held writes. With a lock request, others would wait too."""
        return not self.is_evicted(session_id) and not self._system.places.of_session(session_id)

    def _forget_expired(self) -> None:
        sessions = self._system.sessions
        self._expiring = {known: at for known, at in self._expiring.items() if known in sessions}

    def proposed(self, session_ids: tuple[int, ...], log_id: LogId) -> None:
        """Record that the entry ``log_id`` in this leader's log expires these sessions, so that their expiry is not
        proposed again."""
        for session_id in session_ids:
            self._expiring[session_id] = log_id
