"""Mutants in leaders: counting replicas of an entry, committing and replicating."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from raftkit_core.engine.commands import ReplicateSnapshot
from raftkit_core.engine.handlers import replication
from raftkit_core.engine.handlers.establish import EstablishHandler
from raftkit_core.engine.handlers.leader import LeaderHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.server_state import ServerStateHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.engine.progress import ProgressEntry, ProgressState
from raftkit_core.engine.quorum import quorum_log_id
from raftkit_core.types.entry import BLANK
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import Success
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("commit-of-earlier-term", "safety", "engine")
@instead_of(ReplicationHandler, "try_commit")
def _(self: ReplicationHandler, leader: Leader, now: float) -> None:
    """A leader commits entries of an earlier term by counting copies (Raft paper, figure 8)."""
    state = self._parts.state
    matching = {target: entry.matching for target, entry in leader.progress.items()}
    matching[self._parts.config.id] = state.io.flushed_log_id
    position = quorum_log_id(self._parts.effective.configs, matching)
    if position is not None and position.index > index_of(state.committed):
        self.commit_to(position)


@mutant("commit-minus-one", "safety", "engine")
@instead_of(replication, "quorum_log_id")
def _(configs: Sequence[Sequence[str]], matching: Mapping[str, LogId | None]) -> LogId | None:
    """An entry is committed with one copy fewer than a majority."""
    lowest: list[LogId] = []
    for config in configs:
        reached = sorted((at for voter in config if (at := matching.get(voter)) is not None), reverse=True)
        needed = max(1, len(config) // 2)
        if len(reached) < needed:
            return None
        lowest.append(reached[needed - 1])
    return min(lowest, default=None)


@mutant("seed-progress-order", "safety", "engine")
def _(patch: Patch) -> None:
    """The array of match indexes is not sorted again if a voter above the commit index advances (openraft issue
    1802)."""
    arrays: dict[int, dict[tuple[str, ...], list[list[Any]]]] = {}
    original = ReplicationHandler.try_commit

    def quorum(configs: Sequence[Sequence[str]], matching: Mapping[str, LogId | None]) -> LogId | None:
        """Return the greatest log id that a quorum has, computed with the mutant's bug.

        Each set of voters has an array of match indexes that should stay sorted. But an item is moved only when it
        crosses the commit index.
        """
        lowest: LogId | None = None
        kept = arrays.setdefault(1, {})
        for config in configs:
            array = kept.setdefault(tuple(sorted(config)), [[voter, None] for voter in sorted(config)])
            majority = len(array) // 2
            for position, item in enumerate(array):
                new = matching.get(item[0])
                old, item[1] = item[1], new
                committed = array[majority][1] if position != majority else old
                if index_of(new) <= index_of(committed) or index_of(old) > index_of(committed):
                    continue  # wrong: an item above the commit index can still overtake other items
                while position > 0 and index_of(array[position - 1][1]) < index_of(new):
                    array[position - 1], array[position] = array[position], array[position - 1]
                    position -= 1
            reached: LogId | None = array[majority][1]
            if reached is None:
                return None
            lowest = reached if lowest is None or reached < lowest else lowest
        return lowest

    def try_commit(self: ReplicationHandler, leader: Leader, now: float) -> None:
        arrays[1] = arrays.setdefault(id(leader), {})
        original(self, leader, now)

    patch.set(replication, "quorum_log_id", quorum)
    patch.set(ReplicationHandler, "try_commit", try_commit)


@mutant("own-log-before-flush", "safety", "engine")
@around(ReplicationHandler, "try_commit")
def _(original: Original[None], self: ReplicationHandler, leader: Leader, now: float) -> None:
    """A leader counts its own copy before it is on the disk."""
    io = self._parts.state.io
    flushed = io.flushed_log_id
    io.flushed_log_id = self._parts.state.log.last
    try:
        original(self, leader, now)
    finally:
        io.flushed_log_id = flushed


@mutant("leader-always-counts", "safety", "engine")
@instead_of(replication, "quorum_log_id")
def _(configs: Sequence[Sequence[str]], matching: Mapping[str, LogId | None]) -> LogId | None:
    """A leader counts its own copy although it is not a voter."""
    me = list(matching)[-1]  # the leader's own match index comes last
    return quorum_log_id([config if me in config else (*config[1:], me) for config in configs], matching)


@mutant("learners-count", "safety", "engine")
@instead_of(replication, "quorum_log_id")
def _(configs: Sequence[Sequence[str]], matching: Mapping[str, LogId | None]) -> LogId | None:
    """Copies on learners count towards the majority."""
    return quorum_log_id(
        [
            (*config, *[each for each in matching if each not in config])[: len(config) + 1][::-1][: len(config)]
            for config in configs
        ],
        matching,
    )


@mutant("joint-commit-by-one-config", "safety", "engine")
def _(patch: Patch) -> None:
    """In a joint membership, a majority of the first configuration is enough to commit."""
    patch.set(replication, "quorum_log_id", lambda configs, matching: quorum_log_id(configs[:1], matching))


@mutant("joint-commit-by-new-config", "safety", "engine")
def _(patch: Patch) -> None:
    """In a joint membership, a majority of the last configuration is enough to commit."""
    patch.set(replication, "quorum_log_id", lambda configs, matching: quorum_log_id(configs[-1:], matching))


@mutant("old-acks-count", "safety", "engine")
@around(ReplicationHandler, "_entry_of")
def _(
    original: Original[ProgressEntry | None], self: ReplicationHandler, period: int, target: str, response: Any
) -> ProgressEntry | None:
    """Answers to an earlier leadership of the same node count."""
    leader = self._parts.leader
    return original(self, 0 if leader is None else leader.period, target, response)


@mutant("progress-carried-over", "safety", "engine")
def _(patch: Patch) -> None:
    """A new leader keeps the match indexes from its earlier leadership."""
    original = EstablishHandler._establish
    known: dict[tuple[int, str], LogId] = {}

    def establish(self: EstablishHandler, candidate: Any, now: float) -> None:
        original(self, candidate, now)
        leader = self._parts.leader
        assert leader is not None
        for target, entry in leader.progress.items():
            matching = known.get((id(self._parts), target))
            if matching is not None and entry.matching is None and matching.index <= self._parts.state.log.last_index:
                entry.matching = matching

    ack = ReplicationHandler._on_success

    def on_success(
        self: ReplicationHandler, leader: Leader, target: str, entry: Any, matching: Any, now: float
    ) -> None:
        ack(self, leader, target, entry, matching, now)
        if matching is not None:
            known[(id(self._parts), target)] = matching

    patch.set(EstablishHandler, "_establish", establish)
    patch.set(ReplicationHandler, "_on_success", on_success)


@mutant(
    "ack-falls",
    "safety",
    "engine",
    equivalent="a lower match index is also true. It only costs requests until the next answer; "
    "test_engine_progress covers it",
)
@around(ProgressEntry, "ack")
def _(original: Original[bool], self: ProgressEntry, matching: LogId | None) -> bool:
    """An answer that arrives late lowers the match index."""
    news = original(self, matching)
    self.matching = matching
    return news


@mutant(
    "acks-of-any-epoch",
    "safety",
    "engine",
    equivalent="an acknowledgement stays true after its request was abandoned. Only a peer that loses data makes "
    "it false, and such a store is retired (LogReversion)",
)
@around(ReplicationHandler, "on_append_response")
def _(original: Original[None], self: Any, period: int, target: str, epoch: int, *rest: Any) -> None:
    """Answers to abandoned requests count."""
    leader = self._parts.leader
    entry = None if leader is None else leader.progress.get(target)
    original(self, period, target, epoch if entry is None else entry.epoch, *rest)


@mutant("success-means-sent", "safety", "engine")
@around(ReplicationHandler, "_on_success")
def _(
    original: Original[None],
    self: ReplicationHandler,
    leader: Leader,
    target: str,
    entry: Any,
    matching: Any,
    now: float,
) -> None:
    """A success counts for all entries that were sent, not only for those that it names."""
    if entry.state is ProgressState.PIPELINE and entry.next_index > 0:
        matching = self._parts.state.log.get(entry.next_index - 1) or matching
    original(self, leader, target, entry, matching, now)


@mutant("heartbeat-acks-everything", "safety", "engine")
@around(ReplicationHandler, "on_heartbeat_response")
def _(
    original: Original[None],
    self: ReplicationHandler,
    period: int,
    target: str,
    seq: int,
    sent_at: float,
    response: Any,
    now: float,
) -> None:
    """A heartbeat's success counts as an acknowledgement of the whole log."""
    entry = self._entry_of(period, target, response)
    if entry is not None and isinstance(response, Success) and entry.state is ProgressState.PIPELINE:
        entry.ack(self._parts.state.log.last)
        leader = self._parts.leader
        assert leader is not None
        self.try_commit(leader, now)
    original(self, period, target, seq, sent_at, response, now)


@mutant("replicate-before-vote-flush", "safety", "engine")
@around(Leader, "__init__")
def _(original: Original[None], self: Leader, **arguments: Any) -> None:
    """A new leader sends entries before its own vote is on the disk."""
    arguments["vote_io"] = 0
    original(self, **arguments)


@mutant(
    "snapshot-before-vote-flush",
    "safety",
    "engine",
    equivalent="the first message of a leader is a probe, which waits for the vote. A snapshot is sent only after "
    "an answer to it",
)
@around(ReplicationHandler, "_send_snapshot")
def _(original: Original[None], self: ReplicationHandler, leader: Leader, *rest: Any) -> None:
    """A new leader sends its snapshot before its own vote is on the disk."""
    before = self._parts.output.take()
    original(self, leader, *rest)
    for command in [*before, *self._parts.output.take()]:
        early = isinstance(command, ReplicateSnapshot)
        self._parts.output.push(msgspec.structs.replace(command, when=0) if early else command)


@mutant("no-blank-entry", "liveness", "engine")
@around(LeaderHandler, "append")
def _(original: Original[LogId], self: LeaderHandler, kind: int, payloads: list[bytes], now: float) -> LogId:
    """A new leader appends no blank entry, so earlier entries are never committed."""
    leader = self._parts.leader
    if leader is not None and kind == BLANK:
        return leader.noop_log_id
    return original(self, kind, payloads, now)


@mutant("ids-from-the-committed-end", "safety", "engine")
@around(LeaderHandler, "append")
def _(original: Original[LogId], self: LeaderHandler, kind: int, payloads: list[bytes], now: float) -> LogId:
    """A leader numbers its first entry after the commit index instead of the last index."""
    state = self._parts.state
    leader = self._parts.leader
    assert leader is not None
    last = state.log.last
    is_new = last is not None and last.leader_id != leader.vote.leader_id
    if is_new and state.committed is not None and state.log.last_index > state.committed.index:
        state.log.truncate(state.committed.index + 1)
        state.membership.truncate(state.committed.index + 1)
    return original(self, kind, payloads, now)


@mutant("leader-truncates-itself", "safety", "engine")
@around(EstablishHandler, "_establish")
def _(original: Original[None], self: EstablishHandler, candidate: Any, now: float) -> None:
    """A new leader removes uncommitted entries of earlier leaders."""
    state = self._parts.state
    if state.log.last_index > index_of(state.committed):
        self._leader._log.truncate(index_of(state.committed) + 1, now)
    original(self, candidate, now)


@mutant("one-probe-for-ever", "liveness", "engine")
@instead_of(ProgressEntry, "conflict")
def _(self: ProgressEntry, index: int, last_log_index: int) -> None:
    """After a conflict the leader sends the same probe again."""
    self.inflight.clear()
    self.probed = True


@mutant("purged-log-never-probed", "liveness", "engine")
@around(ReplicationHandler, "_send_probe")
def _(
    original: Original[None], self: ReplicationHandler, leader: Leader, target: str, entry: ProgressEntry, now: float
) -> None:
    """A leader whose log is completely purged sends nothing, not even a snapshot (openraft issue 1828)."""
    log = self._parts.state.log
    if entry.probe_index() < log.first_index and log.first_index > log.last_index:
        return
    original(self, leader, target, entry, now)


@mutant("no-probe-after-failure", "liveness", "engine")
@instead_of(ReplicationHandler, "on_failure")
def _(self: ReplicationHandler, period: int, target: str, epoch: int, now: float) -> None:
    """After a failed request the leader sends nothing more to that peer."""


@mutant("commit-not-told", "liveness", "engine")
def _(patch: Patch) -> None:
    """Followers learn the commit index only with new entries, not with heartbeats."""
    original = ReplicationHandler.heartbeat

    def heartbeat(self: ReplicationHandler, now: float) -> None:
        before = self._parts.output.take()
        original(self, now)
        for command in [*before, *self._parts.output.take()]:
            is_new = command not in before and hasattr(command, "leader_commit")
            self._parts.output.push(msgspec.structs.replace(command, leader_commit=None) if is_new else command)

    patch.set(ReplicationHandler, "heartbeat", heartbeat)
    patch.set(ReplicationHandler, "_replicate_committed", lambda self, leader: None)


@mutant(
    "deposed-leader-campaigns-at-once",
    "liveness",
    "engine",
    equivalent="the campaign is refused during the lease of the next leader and harmless afterwards. The engine "
    "tests compare the deadline",
)
@around(ServerStateHandler, "step_down")
def _(original: Original[None], self: ServerStateHandler, reason: str, now: float) -> None:
    """A leader that stepped down campaigns at once."""
    deadline = self._parts.state.election_deadline
    original(self, reason, now)
    self._parts.state.election_deadline = min(deadline, now)
