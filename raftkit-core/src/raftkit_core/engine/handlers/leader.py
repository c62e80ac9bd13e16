"""Proposals: the leader assigns log ids to new entries and appends them.

Every entry that a leader creates passes through here, so no log id is used twice. A batch is appended whole or refused
whole, and a refusal means that nothing entered the log.
"""

from raftkit_core.engine.handlers.log import LogHandler
from raftkit_core.engine.handlers.replication import ReplicationHandler
from raftkit_core.engine.handlers.server_state import ServerStateHandler, forward_to_leader
from raftkit_core.engine.handlers.vote import VoteHandler
from raftkit_core.engine.leader import Leader
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import ConditionFailed, ForwardToLeader, Overloaded, QuorumNotEnough, RaftError
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.entry import Entries
from raftkit_core.types.log_id import LogId


class LeaderHandler:
    def __init__(
        self,
        parts: EngineParts,
        log: LogHandler,
        vote: VoteHandler,
        replication: ReplicationHandler,
        server_state: ServerStateHandler,
    ) -> None:
        self._parts = parts
        self._log = log
        self._vote = vote
        self._replication = replication
        self._server_state = server_state

    def refusal(self, now: float, size_bytes: int = 0, condition: WriteCondition | None = None) -> RaftError | None:
        """Return the error with which a proposal of ``size_bytes`` must be refused now, or None if it may be appended.
        A refused proposal never enters the log."""
        parts = self._parts
        leader = parts.leader
        if leader is None:
            return forward_to_leader(parts)
        if leader.transfer is not None:
            target = leader.transfer.target
            return ForwardToLeader(
                f"{parts.config.id} is transferring leadership to {target}",
                leader=target,
                leader_node=parts.effective.nodes.get(target),
                hint=f"ask {target}, or try again in a moment",
            )
        if now >= leader.quorum_known_until:
            # The leader accepts proposals only for one lease period after a quorum last responded. The end of that
            # period never moves back while the membership is the same, so recompute it only when the cached end has
            # passed.
            leader.quorum_known_until = self._vote.quorum_lease_until(now)
            if now >= leader.quorum_known_until:
                return self.no_quorum(leader, now)
        if leader.uncommitted_bytes and leader.uncommitted_bytes + size_bytes > parts.config.max_uncommitted_bytes:
            return Overloaded(
                f"{leader.uncommitted_bytes} bytes wait to be committed; max_uncommitted_bytes is"
                f" {parts.config.max_uncommitted_bytes}",
                hint="wait for earlier writes before sending more",
            )
        return None if condition is None else self._unmet(condition)

    def no_quorum(self, leader: Leader, now: float) -> QuorumNotEnough:
        """Build the error that lists the voters that respond, and says how many are needed."""
        parts = self._parts
        horizon = now - parts.config.leader_lease
        answering = {node for node, at in leader.acked_at.items() if at > horizon} | {parts.config.id}
        reached = [voter for voter in parts.effective.voter_ids if voter in answering]
        needed = " and ".join(str(len(config) // 2 + 1) for config in parts.effective.configs)
        return QuorumNotEnough(
            f"no quorum: {len(reached)} of {len(parts.effective.voter_ids)} voters answer ({', '.join(reached)}),"
            f" {needed} needed; nothing was written",
            hint="restart the missing nodes, or look at: raftkit status",
        )

    def append(self, kind: int, payloads: list[bytes], now: float) -> LogId:
        """Append ``payloads`` as entries of this leader's term; return the first log id.

        Log ids follow the last appended entry, flushed or not, so that none is used twice.
        """
        parts = self._parts
        leader = parts.leader
        assert leader is not None, "only a leader proposes"
        state = parts.state
        first = LogId(leader.vote.leader_id, state.log.last_index + 1)
        entries = Entries(first, leader.time_ms(now, state.last_time_ms), kind, payloads)
        leader.uncommitted.append((entries.last.index, entries.size_bytes))
        leader.uncommitted_bytes += entries.size_bytes
        memberships = self._log.append(entries, now)
        if not memberships:
            return first
        assert len(memberships) == 1, "a leader proposes one membership at a time"
        for membership in memberships:
            parts.state.membership.append(membership)
            self._server_state.refresh()
            self._replication.rebuild(now)
        return first

    def write(
        self, kind: int, payloads: list[bytes], now: float, condition: WriteCondition | None = None
    ) -> LogId | RaftError:
        """Propose a batch in one append. Returns the first log id, or an error that refuses the whole batch."""
        refusal = self.refusal(now, sum(map(len, payloads)), condition)
        if refusal is not None:
            return refusal
        first = self.append(kind, payloads, now)
        self._replication.initiate(now)
        return first

    def _unmet(self, condition: WriteCondition) -> ConditionFailed | None:
        """Return an error for the first requirement of ``condition`` that is not met; None if all are met."""
        state = self._parts.state
        leader = self._parts.leader
        assert leader is not None, "a refusal comes first"
        checks = (
            ("the leader", condition.leader_id, leader.vote.leader_id),
            ("the last log id", condition.last_log_id, state.log.last),
            ("the membership", condition.membership_log_id, state.membership.effective.log_id),
        )
        for what, wanted, found in checks:
            if wanted is not None and wanted != found:
                return ConditionFailed(
                    f"{what} is {found}, not {wanted}; nothing was written", hint="read the current state first"
                )
        return None
