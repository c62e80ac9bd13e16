"""Transfers the leadership to the healthy voter with the highest priority. Elections know nothing of priorities."""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress

from raftkit_core.errors import RaftError
from raftkit_core.requests.host import ServiceHost
from raftkit_core.runtime.events import EventLog
from raftkit_core.runtime.views import StateView
from raftkit_core.services.autopilot.health import HealthTracker
from raftkit_core.services.members.changes import MembershipChanges
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.util.timeouts import in_step, until_set

log = logging.getLogger("raftkit.runtime")

STABLE_SECONDS = 10.0
"""A voter must be healthy for this long before it takes over, unless the leader's priority is 0."""
PROVEN_SECONDS = 60.0
"""Until a voter has led for this long, each transfer to it doubles the pause before the next."""
TRANSFER_BACKOFF_SECONDS_MAX = 600.0
PRIORITY_CHECK_SECONDS = 2.0
"""How often a leader looks for a voter with a higher priority while there is none."""


class LeaderPreference:
    """The job that transfers leadership to a preferred voter. It keeps running after that, to see whether that voter
    stays leader."""

    def __init__(
        self,
        host: ServiceHost,
        core: StateView,
        members: MembershipChanges,
        health: HealthTracker,
        levels: ClusterLevels,
        leaving: Callable[[], Collection[NodeId]],
        events: EventLog,
    ) -> None:
        self._host = host
        self._engine = core.engine
        self._leading = core.leading
        self._members = members
        self._health = health
        self._levels = levels
        self._leaving = leaving
        self._events = events
        self._pauses: dict[NodeId, tuple[float, float]] = {}
        """The time of the last transfer to each voter that has not lasted yet, and the length of the pause after it."""
        host.run(self._run, "preference")

    async def _run(self) -> None:
        engine = self._engine
        me = self._host.node_id
        while True:
            self._leading.follow(self._host.now())
            changed = self._leading.changed
            if not engine.is_leader:
                vote = engine.vote
                await until_set(changed, PROVEN_SECONDS if self._pauses else None)
                if engine.vote == vote and engine.hears_leader(self._host.now()):
                    self._pauses.pop(vote.node_id, None)
            elif not engine.effective.preferred_to(me):
                await until_set(changed, in_step(PRIORITY_CHECK_SECONDS))
            elif (target := self._target()) is not None:
                await self._transfer_leadership(target)
            else:
                await until_set(changed, in_step(self._health.interval / 2))

    def _target(self) -> NodeId | None:
        """The voter that should take over now."""
        me = self._host.node_id
        now = self._host.now()
        members = self._engine.effective
        observations = self._health.observe(now)
        types_of = self._levels.stored_types_of
        if not self._leading.is_ready or members.is_joint or not self._engine.state.membership.is_settled:
            return None
        for voter in sorted(members.preferred_to(me), key=lambda each: -members.nodes[each].priority):
            if not observations[voter].may_lead:
                continue
            healthy_ms = observations[voter].healthy_ms
            is_stable = healthy_ms is not None and healthy_ms >= 1000 * self._stable_after(voter)
            handed_at, pause = self._pauses.get(voter, (now, 0.0))
            would_hand_back = types_of(voter) != types_of(me)  # see TypeRecording
            if is_stable and now >= handed_at + pause and not would_hand_back and voter not in self._leaving():
                return voter
        return None

    def _stable_after(self, voter: NodeId) -> float:
        engine = self._engine
        if engine.effective.nodes[self._host.node_id].priority > 0:
            return STABLE_SECONDS
        # The previous leader may have transferred leadership because it is shutting down, so do not return it at once.
        previous = engine.log_id_at(index_of(engine.noop_log_id) - 1)
        may_be_stopping = previous is not None and previous.leader_id.node_id == voter
        return 2 * engine.config.election_timeout_max if may_be_stopping else 0.0

    async def _transfer_leadership(self, target: NodeId) -> None:
        timeout = 2 * self._engine.config.election_timeout_max
        _, pause = self._pauses.get(target, (0.0, max(self._stable_after(target), timeout)))
        self._pauses[target] = self._host.now(), min(2 * pause, TRANSFER_BACKOFF_SECONDS_MAX)
        text = f"transfers leadership to {target}, which has a higher priority"
        log.info("node %s %s", self._host.node_id, text)
        self._events.add("leader", text)
        with suppress(RaftError):
            await self._members.transfer_leader(target, timeout=timeout)
