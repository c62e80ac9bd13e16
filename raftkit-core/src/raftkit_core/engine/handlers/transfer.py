"""Leadership transfer (Raft dissertation, section 3.10): moves leadership without waiting for an election timeout.

The target is asked to campaign only once it holds the leader's whole log. That request ends reads by lease for the rest
of the term, because it may arrive at any time, and lets the target be elected within the lease. If no target takes over
in time, the transfer ends, so writes are never refused for long. The leader then regains its lease in a new term.

1. An operator, a shutdown or a service asks for a transfer. ``services/autopilot/preference.py:LeaderPreference`` does
   so for a voter with a higher priority. Priorities are tags in the membership (``services/members/priorities.py``).
2. ``transfer.py:TransferHandler.ask_if_ready`` asks the target to campaign.
3. If the target does not take over, ``engine/engine.py:Engine._needs_new_term`` lets the leader be elected again.
"""

from collections.abc import Collection

from raftkit_core.engine.commands import Respond, SendTransferLeader
from raftkit_core.engine.leader import Leader, Transfer
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import TransferFailed
from raftkit_core.types.ids import NodeId, RequestId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.messages import TransferLeaderRequest, TransferLeaderResponse

NEAR_ENTRIES = 1000
"""A voter that lacks more entries might not catch up during a transfer, so its priority does not count."""


class TransferHandler:
    """Transfers leadership. Writes are refused meanwhile. The request is answered at the end: with the last node asked
    to campaign, or with ``TransferFailed``."""

    def __init__(self, parts: EngineParts) -> None:
        self._parts = parts

    def begin(self, leader: Leader, to: NodeId | None, request_id: RequestId, now: float) -> None:
        """Transfer leadership to ``to``. If ``to`` is None, choose the most up-to-date voter that responds, and try the
        next best voter if the chosen one does not take over."""
        parts = self._parts
        if to == parts.config.id:
            parts.output.push(Respond(0, request_id, to))
            return
        target = self._best_voter(leader, now) if to is None else to
        if target is None or target not in leader.progress or not parts.effective.is_voter(target):
            message = "there is no other voter" if target is None else f"{target} is not a voter"
            refusal = TransferFailed(message, hint="look at: raftkit member list", retryable=False)
            parts.output.push(Respond(0, request_id, refusal))
            return
        self._start(leader, target, request_id, now, chosen=to is None)

    def on_removal(self, leader: Leader, now: float) -> None:
        """Ask the most up-to-date voter to campaign at once, because this leader was removed. Does nothing if a
        requested transfer is in progress."""
        target = self._best_voter(leader, now)
        if target is not None and leader.transfer is None:
            leader.transfer = Transfer(target, None, float("inf"))
            self.ask_if_ready(leader)

    def on_demotion(self, leader: Leader, now: float) -> bool:
        """Transfer leadership because this leader may no longer vote. Returns whether a transfer is still in
        progress; False means that no voter took over."""
        if leader.transfer is None and not leader.is_demoted:
            leader.is_demoted = True
            target = self._best_voter(leader, now)
            if target is not None:
                self._start(leader, target, None, now, chosen=True)
        return leader.transfer is not None

    def _start(self, leader: Leader, target: NodeId, request_id: RequestId | None, now: float, *, chosen: bool) -> None:
        leader.reads_by_lease = False
        leader.transfer = Transfer(target, request_id, now + self._parts.config.election_timeout_max, chosen=chosen)
        self.ask_if_ready(leader)

    def ask_if_ready(self, leader: Leader) -> None:
        """Ask the target to campaign, once it holds the whole log."""
        transfer = leader.transfer
        if transfer is None or transfer.sent:
            return
        entry = leader.progress.get(transfer.target)
        last = self._parts.state.log.last
        if entry is None or entry.matching != last:
            return
        transfer.sent = True
        self._parts.output.push(
            SendTransferLeader(leader.period, transfer.target, TransferLeaderRequest(leader.vote, last))
        )

    def on_response(self, leader: Leader, target: NodeId, response: TransferLeaderResponse | None, now: float) -> None:
        """Handle the response of the node that was asked to take over leadership. ``response`` is None if it did not
        answer."""
        if leader.transfer is None or leader.transfer.target != target:
            return
        if response is None or not response.accepted:
            reason = f"{target} does not answer" if response is None else f"{target} refused to take over"
            self._go_on(leader, leader.transfer, TransferFailed(reason), now)

    def tick(self, leader: Leader, now: float) -> None:
        """Give up on the target of a leadership transfer if it has not taken over by the deadline."""
        transfer = leader.transfer
        if transfer is None or now < transfer.deadline:
            return
        # Report a failure only if the target was never asked to campaign. A target that was asked may still win.
        late = TransferFailed(f"{transfer.target} did not catch up in time")
        self._go_on(leader, transfer, transfer.target if transfer.sent else late, now)

    def _go_on(self, leader: Leader, transfer: Transfer, outcome: NodeId | TransferFailed, now: float) -> None:
        """Handle a target that did not take over. If this leader chose the target itself, try the next voter.
        Otherwise, or if no voter is left, answer the transfer request and accept writes again."""
        leader.transfer = None
        if transfer.sent:  # perhaps only the response was lost, so leave the target time to win
            leader.renews_at = now + self._parts.config.election_timeout_min
        if transfer.chosen:
            transfer.tried.add(transfer.target)
            next_target = self._best_voter(leader, now, transfer.tried)
            if next_target is not None:
                leader.transfer = transfer
                transfer.target = next_target
                transfer.sent = False
                transfer.deadline = now + self._parts.config.election_timeout_max
                self.ask_if_ready(leader)
                return
        leader.reads_by_lease = leader.renews_at is None
        if transfer.request_id is not None:
            self._parts.output.push(Respond(0, transfer.request_id, outcome))

    def _best_voter(self, leader: Leader, now: float, tried: Collection[NodeId] = ()) -> NodeId | None:
        """Choose the target of a leadership transfer among the voters that responded within the last lease period: by
        health, then by priority, by replicated entries, and by the latest response. A new leader also considers voters
        that have not responded yet."""
        parts = self._parts
        ranked = []
        for voter in parts.effective.voter_ids:
            acked_at = leader.acked_at.get(voter, leader.established_at)
            if voter in leader.progress and voter not in tried and acked_at > now - parts.config.leader_lease:
                held = index_of(leader.progress[voter].matching)
                is_near = held >= 0 and parts.state.log.last_index - held <= NEAR_ENTRIES
                priority = parts.effective.nodes[voter].priority if is_near else 0
                ranked.append((voter not in leader.unfit_peers, priority, held, acked_at, voter))
        return max(ranked)[-1] if ranked else None
