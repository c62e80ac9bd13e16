"""Leader ids and votes.

A vote combines the Raft paper's currentTerm and votedFor, and says whether a quorum has granted it. Every message is
accepted or refused by comparing its vote with this node's, so election safety depends on the order of votes.

There are two modes. By default leader ids are ordered by (term, node id): several leaders may be elected in one term,
and the greatest wins. With ``single_term_leader`` two leader ids of one term and different nodes are *incomparable*,
which gives the paper's one leader per term. So never write "reject if vote < mine", but accept if and only if
``vote_ge(new, mine)``.
"""

import msgspec

from raftkit_core.types.ids import Natural


class LeaderId(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A leader or candidate, and its term."""

    term: Natural
    node_id: str

    def __str__(self) -> str:
        return f"T{self.term}-{self.node_id}"


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's term and the node that it voted for or follows (``leader_id``). ``committed`` is True if a quorum has
    elected that node. Votes are not ordered by ``<``: use :func:`vote_ge`."""

    leader_id: LeaderId
    committed: bool = False

    @property
    def term(self) -> int:
        return self.leader_id.term

    @property
    def node_id(self) -> str:
        return self.leader_id.node_id

    def as_committed(self) -> Vote:
        """The same term and node, marked as elected by a quorum."""
        return Vote(self.leader_id, True)

    def as_uncommitted(self) -> Vote:
        """The same term and node, marked as a candidate that no quorum is known to have elected."""
        return Vote(self.leader_id, False)

    def __str__(self) -> str:
        return f"{self.leader_id}{'Q' if self.committed else '-'}"


ZERO_LEADER_ID = LeaderId(0, "")
ZERO_VOTE = Vote(ZERO_LEADER_ID, False)
"""The vote of a node that has never voted."""


def vote_ge(new: Vote, mine: Vote, single_term_leader: bool) -> bool:
    """Whether ``new`` equals ``mine`` or may replace it. Every incoming message must pass this check.

    With ``single_term_leader``, a vote for another node in the same term may replace ``mine`` only if a quorum has
    elected that node (``new.committed``).
    """
    left, right = new.leader_id, mine.leader_id
    if left == right:
        return new.committed >= mine.committed
    if single_term_leader and left.term == right.term and left.node_id and right.node_id:
        # Only one node can be elected in a term, so `new` replaces `mine` only if a quorum has elected its node. If
        # both claim to be elected, election safety is broken.
        assert not (new.committed and mine.committed), f"two leaders in one term: {new} and {mine}"
        return new.committed
    return left > right


__all__ = ["LeaderId", "Vote"]
