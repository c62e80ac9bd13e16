"""The leader's observations of the members' health. They are only in memory."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from raftkit_core.runtime.views import StateView
from raftkit_core.services.autopilot.planner import Observation
from raftkit_core.services.divergence.verdicts import Finding
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.soundness import flaws


@dataclass(slots=True)
class _History:
    """The timers of one member with one store. It is healthy only once it holds the entry at ``admitted_index``."""

    store_id: str | None
    admitted_index: int
    contact_at: float
    progress_at: float
    held: LogId | None = None
    snapshot: object = None
    healthy_since: float | None = None


class HealthTracker:
    """Measures for how long each member has been healthy or silent. ``finding`` gives what a member
    has reported; a healthy member holds what was committed the permitted lag ago.

    All timers restart with each leadership, while the leader has no quorum, and after a pause of its process. In those
    times, the silence of a member says nothing about that member.
    """

    def __init__(
        self, core: StateView, snapshot_progress: Callable[[NodeId], object], finding: Callable[[NodeId], Finding]
    ) -> None:
        engine = self._engine = core.engine
        self._leading = core.leading
        self._finding = finding
        self._lag_seconds = core.contact.catch_up.limit
        self._snapshot_progress = snapshot_progress
        self._timeout = engine.config.election_timeout_max
        self.interval = min(self._timeout / 2, 1.0)
        """Seconds within which :meth:`observe` must be called again."""
        self._since: float | None = None
        self._histories: dict[NodeId, _History] = {}
        self._commits: deque[tuple[float, int]] = deque()
        """Recent commit indexes, each with the time at which it was seen."""

    def observe(self, now: float) -> dict[NodeId, Observation]:
        """Leader only: update the timers, and return an observation of every member."""
        engine = self._engine
        before, self._since = self._since, self._leading.follow(now)
        if self._since is None or self._since != before:
            self._histories.clear()
            self._commits.clear()
        stored = engine.state.membership.effective
        known, self._histories = self._histories, {}
        for member, node in stored.membership.nodes.items():
            history = known.get(member)
            if history is None or history.store_id != node.store_id:
                history = _History(node.store_id, index_of(stored.log_id), now, now)
            self._histories[member] = history
        due = self._due_index(now)
        return {member: self._observe(member, history, due, now) for member, history in self._histories.items()}

    def _due_index(self, now: float) -> int:
        commits = self._commits
        if not commits or now - commits[-1][0] >= self.interval / 2:
            commits.append((now, index_of(self._engine.state.committed)))
        while len(commits) > 1 and commits[1][0] <= now - self._lag_seconds:
            commits.popleft()
        return commits[0][1]

    def _observe(self, member: NodeId, history: _History, due: int, now: float) -> Observation:
        engine = self._engine
        progress = (engine.progress or {}).get(member)
        if progress is None:  # the leader itself
            acked_at = now
            held = engine.state.io.flushed_log_id
        else:
            acked_at = engine.acked_at(member) or float("-inf")
            held = progress.matching
        snapshot = self._snapshot_progress(member)
        receives_snapshot = snapshot != history.snapshot
        history.contact_at = now if receives_snapshot else max(history.contact_at, acked_at)
        answers = now - acked_at <= self._timeout
        vitals, agrees = self._finding(member)
        holds_due = index_of(held) >= max(due, history.admitted_index)
        is_behind = vitals.is_behind or not holds_due
        flaw = next(iter(flaws(replace(vitals, is_reachable=answers, is_behind=is_behind))), None)
        if flaw is not None:
            history.healthy_since = None
        elif history.healthy_since is None:
            history.healthy_since = now
        is_lasting = flaw is not None and flaw.kind in ("lost", "damaged", "diverged", "stalled", "full")
        if flaw is None or ((receives_snapshot or held != history.held) and not is_lasting):
            history.progress_at = now
        history.held, history.snapshot = held, snapshot
        healthy_ms = None if history.healthy_since is None else int((now - history.healthy_since) * 1000)
        silent_ms, stuck_ms = int((now - history.contact_at) * 1000), int((now - history.progress_at) * 1000)
        lasting = flaw.text if flaw is not None and is_lasting else None
        may_lead = not flaws(vitals, as_leader=True)
        return Observation(answers, silent_ms, healthy_ms, stuck_ms, lasting, agrees, answers and holds_due, may_lead)
