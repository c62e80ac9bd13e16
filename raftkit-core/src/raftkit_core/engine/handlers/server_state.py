"""The node's role: leader, candidate, follower or learner.

Many events end a leadership or a campaign, and all of them step down through here, so that no waiting read or transfer
is left without a response. Stepping down needs no IO and changes neither the vote nor the log.
"""

from raftkit_core.engine.commands import QuitLeader, Respond
from raftkit_core.engine.parts import EngineParts
from raftkit_core.errors import ForwardToLeader, TransferFailed
from raftkit_core.types.metrics import ServerState


class ServerStateHandler:
    def __init__(self, parts: EngineParts) -> None:
        self._parts = parts

    def step_down(self, reason: str, now: float) -> None:
        """Give up leadership and any campaign. Waiting reads are refused; writes keep waiting, because their entries
        may still commit."""
        parts = self._parts
        parts.candidate = None
        leader = parts.leader
        if leader is not None:
            parts.leader = None
            # Restart the election timer, which ran out long ago. Otherwise this node would campaign against its
            # successor at once.
            parts.redraw_election_timeout(now)
            parts.output.push(QuitLeader(leader.period, reason))
            for read in leader.reads:
                parts.output.push(Respond(0, read.request_id, forward_to_leader(parts)))
            transfer = leader.transfer
            if transfer is not None and transfer.request_id is not None:
                lost = TransferFailed(f"leadership was lost before the transfer to {transfer.target}: {reason}")
                parts.output.push(Respond(0, transfer.request_id, transfer.target if transfer.sent else lost))
        self.refresh()

    def resign(self, reason: str, now: float) -> None:
        """Step down as leader because of a fault of this node."""
        self._parts.resignation = (self._parts.periods, reason)
        self.step_down(reason, now)

    def refresh(self) -> None:
        """Recompute ``state.server_state`` after a change of role or of the effective membership."""
        parts = self._parts
        parts.state.revision += 1
        if parts.leader is not None:
            parts.state.server_state = ServerState.LEADER
        elif parts.candidate is not None:
            parts.state.server_state = ServerState.CANDIDATE
        elif parts.is_voter:
            parts.state.server_state = ServerState.FOLLOWER
        else:
            parts.state.server_state = ServerState.LEARNER


def forward_to_leader(parts: EngineParts) -> ForwardToLeader:
    """Build the error with which a node that does not lead refuses a request. The error names the leader if that is a
    known member."""
    leader = parts.known_leader()
    node = None if leader is None else parts.effective.nodes.get(leader)
    if leader is None or node is None or leader == parts.config.id:
        return ForwardToLeader(
            f"{parts.config.id} does not lead and knows no leader",
            hint="wait for an election, or look at: raftkit status",
        )
    return ForwardToLeader(
        f"{parts.config.id} does not lead; {leader} does", leader=leader, leader_node=node, hint=f"ask {leader}"
    )
