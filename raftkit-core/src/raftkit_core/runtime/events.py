"""Reports changes of a node to its instruments (monitoring plugins), and keeps recent events so that operators can see
what happened.

``/v1/events`` and ``/ui`` show the events. Each change is reported once, and only the last ``EVENTS_KEPT`` events are
kept. They are information only: no decision of the node depends on them.
"""

import logging
from collections import deque

from raftkit_core.clock import Clock
from raftkit_core.engine.engine import Engine
from raftkit_core.instrument import Instrument, Instruments
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.metrics import NodeCounters, NodeEvent, ServerState
from raftkit_core.types.snapshot import SnapshotMeta

EVENTS_KEPT = 512

_ROLE_WORDS = {
    ServerState.LEADER: "won the election and leads",
    ServerState.CANDIDATE: "campaigns",
    ServerState.FOLLOWER: "is a follower",
    ServerState.LEARNER: "is a learner",
    ServerState.SHUTDOWN: "shuts down",
}


class EventLog(Instrument):
    """The last 512 events of a node, and their counts for metrics.

    Events are numbered. The numbers start at the wall-clock time in milliseconds, so that they keep growing after a
    restart.
    """

    def __init__(self, node_id: NodeId, clock: Clock, kept: int = EVENTS_KEPT) -> None:
        self._node_id = node_id
        self._clock = clock
        self.engine: Engine | None = None
        """Source of the term in each event; None while the node starts."""
        self._events: deque[NodeEvent] = deque(maxlen=kept)
        self._last = 0
        self._role: ServerState | None = None
        self._leader: NodeId | None = None
        self._leader_changed_at = float("-inf")
        self.counters = NodeCounters()

    def seconds_since_leader_change(self) -> float:
        return self._clock.monotonic() - self._leader_changed_at

    def since(self, after: int = 0, limit: int = EVENTS_KEPT) -> list[NodeEvent]:
        """The first ``limit`` kept events with a number above ``after``."""
        return [event for event in self._events if event.number > after][:limit]

    def add(self, kind: str, message: str) -> None:
        at_ms = int(self._clock.wall() * 1000)
        term = 0 if self.engine is None else self.engine.vote.term
        self._last = self._last + 1 if self._last else at_ms
        self._events.append(NodeEvent(self._last, at_ms, term, kind, f"{self._node_id} {message}"))

    def on_server_state(self, state: ServerState) -> None:
        before, self._role = self._role, state
        if state is ServerState.CANDIDATE:
            self.counters.elections_started += 1
        elif state is ServerState.LEADER:
            # A single voter campaigns and wins at once, without being reported as a candidate, so count its election
            # here.
            self.counters.elections_started += before is not ServerState.CANDIDATE
            self.counters.elections_won += 1
        elif before is ServerState.CANDIDATE:
            self.counters.elections_lost += 1
        words = _ROLE_WORDS[state]
        if before is ServerState.LEADER and state is not ServerState.SHUTDOWN:
            words = "leads no more"
        elif state is ServerState.LEARNER and self._is_removed():
            words = "is not a member"
        self.add("election" if state is ServerState.CANDIDATE else "role", words)

    def _is_removed(self) -> bool:
        members = () if self.engine is None else self.engine.effective.nodes
        return bool(members) and self._node_id not in members

    def on_leader_change(self, leader: NodeId | None, term: int) -> None:
        if leader == self._leader:
            return
        self._leader = leader
        self._leader_changed_at = self._clock.monotonic()
        if leader is None:
            self.add("leader", "knows no leader")
            return
        self.counters.leader_changes += 1
        if leader != self._node_id:
            self.add("leader", f"follows {leader}")

    def on_membership(self, membership: StoredMembership) -> None:
        held = membership.membership
        if not held.configs:
            return
        joint = " (joint: a change is under way)" if held.is_joint else ""
        learners = [node_id for node_id in held.nodes if not held.is_voter(node_id)]
        also = f", learners {', '.join(learners)}" if learners else ""
        self.add("membership", f"sees voters {', '.join(held.voter_ids)}{also}{joint}")

    def on_snapshot(self, meta: SnapshotMeta) -> None:
        self.counters.snapshots += 1
        self.add("snapshot", f"has a snapshot up to {index_of(meta.last_log_id)} ({meta.size_bytes} bytes)")

    def on_storage_stall(self, seconds: float) -> None:
        self.counters.storage_stalls += 1
        self.add("stall", f"waits for its disk for {seconds:.1f} s")

    def on_plugin_stall(self, name: str, seconds: float) -> None:
        self.counters.plugin_stalls += 1
        self.add("stall", f"was held up by {name} for {seconds:.1f} s")

    def on_fatal(self, error: BaseException) -> None:
        self.add("fatal", f"stopped for good: {error}")


log = logging.getLogger("raftkit.runtime")


class Announcements:
    """Reports changes of role, leader and membership, each once."""

    def __init__(self, engine: Engine, instruments: Instruments) -> None:
        self.revision = -1
        """The engine state's change counter at the last check. While the counter stays the same, there is nothing to
        report."""
        self._engine = engine
        self._instruments = instruments
        self._role: tuple[ServerState, str | None, int] | None = None
        self._membership: LogId | None = None

    def tell(self) -> None:
        """Notify the instruments (monitoring plugins) if the role, leader, term or membership has changed since the
        last call."""
        engine = self._engine
        state = engine.state
        self.revision = state.revision
        role = (state.server_state, engine.known_leader, state.vote.term)
        if role != self._role:
            before, self._role = self._role, role
            if before is None or before[0] is not role[0]:
                log.info("node %s is %s in term %d", engine.config.id, role[0].value, role[2])
                self._instruments.on_server_state(role[0])
            if before is None or before[1:] != role[1:]:
                self._instruments.on_leader_change(role[1], role[2])
        membership = state.membership.effective
        if membership.log_id != self._membership:
            self._membership = membership.log_id
            self._instruments.on_membership(membership)
