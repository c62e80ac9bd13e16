"""The vote count of one election campaign.

A campaign spans many events, so its votes are collected here. It counts each node once, and is won only with a majority
of every configuration in the membership that it started with.
"""

from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Membership
from raftkit_core.types.vote import Vote


class Candidate:
    """Counts the nodes that voted for this node in one campaign. ``vote`` contains the campaign's term and this node's
    id. In a pre-vote (``is_pre_vote``), no node saves its vote."""

    __slots__ = ("granted", "is_pre_vote", "last_log_id", "membership", "started_at", "transfer_of", "vote", "vote_io")

    def __init__(
        self,
        vote: Vote,
        last_log_id: LogId | None,
        membership: Membership,
        started_at: float,
        *,
        vote_io: int = 0,
        is_pre_vote: bool = False,
        transfer_of: Vote | None = None,
    ) -> None:
        self.vote = vote
        self.last_log_id = last_log_id
        self.membership = membership
        self.started_at = started_at
        self.vote_io = vote_io
        """The number of the log write that saves this node's vote for itself. That vote counts only once the write is
        flushed."""
        self.is_pre_vote = is_pre_vote
        self.transfer_of = transfer_of
        self.granted: set[NodeId] = set()

    def grant(self, node_id: NodeId) -> bool:
        """Record that ``node_id`` voted for this node. Return whether a majority of every voter configuration has now
        done so."""
        self.granted.add(node_id)
        return self.membership.is_quorum(self.granted)
