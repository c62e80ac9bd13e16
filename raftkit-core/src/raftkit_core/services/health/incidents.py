"""Gives each incident one warning and one event when it begins, and another when it ends.

The incidents are a lost peer, a lasting lack of a leader, lost data, a changed address, an overload, and a limit that
refuses all callers.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from raftkit_core.admin.member_advice import lost_data_advice, moved_advice
from raftkit_core.network.interface import RaftNetworkFactory
from raftkit_core.network.shared import address_of
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.overload import NOTICED_SECONDS, OVERLOAD_LASTS_SECONDS
from raftkit_core.runtime.views import LogView, PeersView, QueueView, WriteLimitView
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.types.ids import NodeId
from raftkit_core.util.passwords import masked
from raftkit_core.util.timeouts import in_step

log = logging.getLogger("raftkit.runtime")

INCIDENT_POLL_SECONDS = 2.0
LOST_TIMEOUTS = 2
LEADERLESS_TIMEOUTS = 4
"""Election timeouts after which a silent peer is lost, and after which elections count as failing."""
FLAPPING_SECONDS = 600.0
SETTLED_SECONDS = 60.0
"""An incident that returns within ``FLAPPING_SECONDS`` ends only after it has been absent for this long."""
CALLERS_MAX = 64
DELAYED_CALLS_MIN = 16
"""So many delayed calls in each of two polls are an overload if others still wait. No refusal may show it, because a
``Client`` then sends less, and refuses the rest itself."""


class _Core(LogView, PeersView, QueueView, WriteLimitView, Protocol): ...


class _Finding(NamedTuple):
    kind: str
    """The kind of its events."""
    ending: str
    """What to say at its end. This also tells it from other incidents."""
    text: str
    since: float
    only_in_log: str = ""


@dataclass
class _Incident:
    first: _Finding
    seen_at: float
    is_flapping: bool


class Incidents:
    def __init__(
        self,
        host: ServiceHost,
        core: _Core,
        events: EventLog,
        has_max_leases: Callable[[], bool],
        network: RaftNetworkFactory,
    ) -> None:
        self._network = network
        self._core = core
        self._engine = core.engine
        self._events = events
        self._poll_seconds = INCIDENT_POLL_SECONDS * core.engine.config.timeout_factor
        self._has_max_leases = has_max_leases
        self._servers: WeakKeyDictionary[Any, Callable[[Any], dict[str, str]]] = WeakKeyDictionary()
        self._leader_endings: set[str] = set()
        """Those of the limits that only a leader reports."""
        self._open: dict[str, _Incident] = {}
        self._ended_at: dict[str, float] = {}
        self._led_at = host.now()
        self._followers: dict[NodeId, float] = {}
        """Since when this node has led each peer."""
        self._refusals = 0
        self._overloaded_at = -inf
        self._refused_callers: Counter[str] = Counter()
        self._delayed_callers: Counter[str] = Counter()
        self._was_saturated = False
        host.run(self._run, "incidents")

    # --- what servers and the status ask ------------------------------------------------------------------------------

    def note_refusal(self, caller: str, count: int) -> None:
        """Record that a server has answered ``count`` requests with ``Overloaded``, without a reason."""
        _add(self._refused_callers, caller, count)

    def note_delay(self, caller: str, count: int) -> None:
        """Record that a server has taken noticeably long to answer ``count`` pipelined calls."""
        _add(self._delayed_callers, caller, count)

    def watch_limits(self, server: object, reached: Callable[[Any], dict[str, str]]) -> None:
        """While ``server`` exists, report what ``reached(server)`` says that it refuses, and why."""
        self._servers[server] = reached

    def reached_limits(self) -> dict[str, str]:
        """What is refused to all callers because of a limit, and a phrase that says so."""
        found = dict(self._limits_of_cluster())
        for server, reached in self._servers.items():
            found |= reached(server)
        return {what: f"refuses new {what}, because {why}" for what, why in found.items()}

    def _limits_of_cluster(self) -> Iterator[tuple[str, str]]:
        if not self._engine.is_leader:
            return
        machine, system = self._core.worker.machine, self._core.worker.system
        sessions, locks = system.sessions, system.places
        if len(sessions) >= sessions.limits.sessions:
            yield "sessions", f"{len(sessions)} are open"
        if sessions.total_results >= sessions.limits.total_results:
            yield "writes in sessions", f"{sessions.total_results} results are not acknowledged"
        if len(locks) >= locks.limits.places:
            yield "lock requests", f"{len(locks)} hold a lock or wait for one"
        if self._has_max_leases():
            yield "leases", f"max_leases is {self._core.config.max_leases}"
        if isinstance(machine, ClassMachine) and machine.has_max_timers():
            yield "timers", "as many are pending as a class may have"

    def likely_cause(self, seconds: float) -> str:
        """Say what has most probably delayed a request during the last ``seconds``."""
        core = self._core
        now = core.clock.monotonic()
        storing, applying = core.backlog.longest_waits(now - seconds, now)
        flushing = core.writer.slow_flush.since(now - seconds)
        if (unfinished := self._engine.state.io.idle_since()) is not None:
            flushing = max(flushing, now - unfinished)
        blocking = core.stalls.last_stall.since(now - seconds)
        if blocking > max(storing, applying, flushing, seconds / 2) / 2:
            is_disk = core.stalls.last_stalled_type is type(core.writer.storage)
            part = "the disk" if is_disk else "the state machine or other code in this process"
            return f"{part} ({core.stalls.last_stalled} took {blocking:.1f} s)"
        if applying > max(storing, flushing, NOTICED_SECONDS):
            return f"the state machine (entries waited {applying:.1f} s for it)"
        if flushing > max(storing / 3, NOTICED_SECONDS):
            return f"the disk (a write of the log took {flushing:.1f} s)"
        if storing > NOTICED_SECONDS:
            return f"replication (entries waited {storing:.1f} s for the network or the followers' disks)"
        if not self._has_leader(now) or self._events.seconds_since_leader_change() < seconds:
            return "replication (the node had no leader with a quorum)"
        if self._engine.is_leader or core.queues.queries.waiting:
            return "the state machine or a busy process (the log was quick)"
        return f"a query on this node, the leader {self._engine.known_leader}, or the link to it"

    # --- beginnings and ends ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(in_step(self._poll_seconds))
            if self._core.fatal is None:
                self._look(self._core.clock.monotonic())

    def _look(self, now: float) -> None:
        searches = self._lost_peers, self._lost_data, self._failing_election, self._overload, self._limits
        for finding in [each for search in searches for each in search(now)]:
            if finding.ending in self._open:
                self._open[finding.ending].seen_at = now
            else:
                self._open[finding.ending] = _Incident(finding, now, finding.ending in self._ended_at)
                self._tell(finding.kind, finding.text, finding.only_in_log)
        for ending, incident in list(self._open.items()):
            if now - incident.seen_at > (SETTLED_SECONDS if incident.is_flapping else 0):
                self._end(ending, now)
        self._ended_at = {ending: at for ending, at in self._ended_at.items() if now - at < FLAPPING_SECONDS}
        self._forget_former_members()

    def _end(self, ending: str, now: float) -> None:
        incident = self._open.pop(ending)
        self._ended_at[ending] = now
        ended_at = min(incident.seen_at + self._poll_seconds, now)
        settled = f", and {now - ended_at:.0f} s without a relapse" if incident.is_flapping else ""
        self._tell(incident.first.kind, f"{ending}, after about {ended_at - incident.first.since:.0f} s{settled}")

    def _tell(self, kind: str, text: str, only_in_log: str = "") -> None:
        log.warning("node %s %s%s", self._engine.config.id, text, only_in_log, extra={"incident": kind})
        self._events.add(kind, text)

    def _forget_former_members(self) -> None:
        figures = self._core.stalls.figures
        members = self._engine.effective.nodes
        for series in (figures.calls, figures.call_errors):
            for key in [key for key in series if key[1] and key[1] not in members and key[1] not in self._followers]:
                del series[key]

    # --- the incidents ------------------------------------------------------------------------------------------------

    def _lost_peers(self, now: float) -> Iterator[_Finding]:
        engine = self._engine
        before, self._followers = self._followers, {}
        for peer in engine.progress or ():
            self._followers[peer] = before.pop(peer, now)
            since = engine.acked_at(peer) or self._followers[peer]
            error = self._core.peers.last_error.get(peer)
            is_silent = now - since > LOST_TIMEOUTS * engine.config.election_timeout_max
            if error is not None and is_silent and peer in engine.effective.nodes:
                text = f"has lost contact with {peer} for {now - since:.0f} s: {error}"
                yield _Finding("peer", _reaches(peer), text, since)
            elif peer not in engine.effective.nodes:
                before[peer] = now
        for peer in before:  # this node cannot tell any more whether it returns
            self._open.pop(_reaches(peer), None)

    def _lost_data(self, now: float) -> Iterator[_Finding]:
        engine = self._engine
        is_refused = engine.needs_rejoin and not engine.has_lost_log and not self._has_leader(now)
        if self._core.contact.was_emptied() or is_refused:
            text = f"has lost its data; unless autopilot takes it back, {lost_data_advice(engine.config.id)}"
            yield _Finding("membership", "has rejoined", text, now)

    def _has_leader(self, now: float) -> bool:
        engine = self._engine
        return now < engine.quorum_lease_until(now) if engine.is_leader else engine.hears_leader(now)

    def _failing_election(self, now: float) -> Iterator[_Finding]:
        engine = self._engine
        config = engine.config
        is_member = config.id in engine.effective.nodes and not engine.needs_rejoin
        if not (is_member and config.enable_tick and config.enable_heartbeat):
            self._open.pop(_HAS_LEADER, None)
            self._led_at = now
        elif self._has_leader(now):
            self._led_at = now
        elif now - self._led_at > LEADERLESS_TIMEOUTS * config.election_timeout_max:
            errors = self._core.peers.last_error
            why = "; ".join(f"{peer}: {errors[peer]}" for peer in engine.effective.voter_ids if peer in errors)
            text = f"has had no leader for {now - self._led_at:.0f} s"
            listed = engine.effective.nodes[config.id]
            own = address_of(self._network)
            # With a leader, or with silent peers, it is probably just another spelling.
            if own is not None and listed.peer != own.peer and not why:
                advice = moved_advice(config.id, masked(listed.peer), masked(own.peer))
                yield _Finding("membership", "is reached again", f"may have moved: {advice}", self._led_at)
            elif engine.effective.is_voter(config.id) and config.enable_elect:
                text += f", and its elections fail: {why or 'the other voters answer, but grant no vote in time'}"
            yield _Finding("election", _HAS_LEADER, text, self._led_at)

    def _overload(self, now: float) -> Iterator[_Finding]:
        refusals = sum(counts.refused for counts in self._core.queues)
        refused, self._refused_callers = self._refused_callers, Counter()
        delayed, self._delayed_callers = self._delayed_callers, Counter()
        waiting = [f"{each.waiting} {name}" for name, each in self._core.queues._asdict().items() if each.waiting]
        is_refusing = refusals > self._refusals or bool(refused)
        is_saturated = delayed.total() >= DELAYED_CALLS_MIN
        if is_refusing or (waiting and is_saturated and self._was_saturated):
            self._overloaded_at = now
        self._refusals = refusals
        self._was_saturated = is_saturated
        if now - self._overloaded_at < OVERLOAD_LASTS_SECONDS:
            text = f"is overloaded, and {'refuses' if is_refusing else 'delays'} requests"
            if waiting:
                text += f"; {', '.join(waiting)} wait, probably for {self.likely_cause(self._poll_seconds)}"
            callers = refused + delayed
            most = f"; most are of {callers.most_common(1)[0][0]}" if callers else ""
            ending = f"is no longer overloaded: it has kept up for {OVERLOAD_LASTS_SECONDS:.0f} s"
            yield _Finding("overload", ending, text, now, most)

    def _limits(self, now: float) -> Iterator[_Finding]:
        self._leader_endings |= {_accepts(what) for what, _ in self._limits_of_cluster()}
        if not self._engine.is_leader:  # the next leader reports them, if they last
            for ending in self._leader_endings:
                self._open.pop(ending, None)
        for what, text in self.reached_limits().items():
            yield _Finding("limit", _accepts(what), text, now)


_HAS_LEADER = "has a leader again"


def _add(callers: Counter[str], caller: str, count: int) -> None:
    if caller in callers or len(callers) < CALLERS_MAX:
        callers[caller] += count


def _reaches(peer: NodeId) -> str:
    return f"reaches {peer} again"


def _accepts(what: str) -> str:
    return f"accepts new {what} again"
