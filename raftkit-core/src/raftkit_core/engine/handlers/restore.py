"""Lets a leader replace the cluster's state by a snapshot of its own making, at an index far beyond the log.

Such a snapshot counts as committed once this node has stored it, although no other node has it. That is safe:

1. The leader first commits the *pin*: the joint membership of itself alone and of all voters. A candidate that lacks
   this entry is refused by a majority, and one that has it needs this node's vote. A sole voter needs no pin.
2. The leader then steps down, and counts the snapshot as the end of its log (``VoteHandler.compared_log_id``). So it
   votes only for nodes that have the snapshot, and only those can lead. Nothing is committed meanwhile.
3. The snapshot has the usual membership, so the entry after it needs a majority, like any other. The nodes of that
   majority have the snapshot, and from then on the usual argument holds.

If the snapshot is never stored, no other node has seen it, and this node's log is as it was. Its log id is never used
again, because it has the term of a leadership that has ended. The next leader leaves the pin like any joint membership.

The price is availability: from the pin until another node has the snapshot, the cluster has no leader without this one.
"""

from raftkit_core.engine.handlers.establish import EstablishHandler
from raftkit_core.engine.handlers.leader import LeaderHandler
from raftkit_core.engine.handlers.server_state import ServerStateHandler
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import InProgress, NotApplied, RaftError
from raftkit_core.types.entry import MEMBERSHIP, encode_membership
from raftkit_core.types.log_id import RESTORE_GAP, LogId, log_id_lt
from raftkit_core.types.membership import Membership, StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta


class RestoreHandler:
    def __init__(
        self, parts: EngineParts, server_state: ServerStateHandler, leader: LeaderHandler, establish: EstablishHandler
    ) -> None:
        self._parts = parts
        self._server_state = server_state
        self._leader = leader
        self._establish = establish

    def pin(self, period: int, now: float) -> LogId | RaftError | None:
        """Propose the pin, and return the log id of the membership to wait for. The usual voters come last, so
        ``MembershipHandler.tick`` returns to them."""
        parts = self._parts
        state, members, own = parts.state.membership, parts.effective, (parts.config.id,)
        if (leader := parts.leader) is None or leader.period != period:
            return NotApplied("the leader has changed")
        is_ready = not log_id_lt(parts.state.committed, leader.noop_log_id)
        if members.is_joint or not (state.is_settled and parts.is_voter and is_ready):
            return InProgress("the membership is changing", hint="wait a moment and try again")
        if members.configs == (own,):
            return state.effective.log_id
        pinned = Membership.of((own, members.configs[-1]), members.nodes)
        return self._leader.write(MEMBERSHIP, [encode_membership(pinned)], now)

    def begin(self, period: int, pin: LogId | None, index: int, now: float) -> SnapshotMeta | RaftError:
        """Step down, and begin to install the snapshot that ends at ``index``."""
        parts = self._parts
        state, leader = parts.state, parts.leader
        is_pinned = state.membership.is_settled and state.membership.effective.log_id == pin
        if leader is None or leader.period != period or not is_pinned or index < state.log.last_index + RESTORE_GAP:
            return NotApplied("the leader or the membership has changed")
        last = LogId(leader.vote.leader_id, index)
        usual = StoredMembership(last, Membership.of(parts.effective.configs[-1:], parts.effective.nodes))
        self._server_state.step_down("it restores a backup", now)
        parts.installing = SnapshotMeta(last, usual, f"{last.term:x}-{index:x}")
        return parts.installing

    def end(self, now: float) -> None:
        """Campaign at once. The followers' lease is this node's own, so they need not wait for its end."""
        vote = self._parts.state.vote
        if vote.committed and vote.node_id == self._parts.config.id and self._establish.may_campaign(now):
            self._establish.elect(now, transfer_of=vote)
