"""The error for a broken rule of :mod:`.rules`, and the one exception to the rule that a commit is never lost."""

from raftkit_core.testing.simulation.rules import RULES, explained
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId, Vote


class InvariantBroken(AssertionError):
    """A rule was violated. The message names the rule, the node and the values; a note says what the rule means."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        check = message.split(" ")[0].rstrip(":")
        if check in RULES:
            self.add_note(explained(check))


def may_lose(committed: LogId, vote: Vote, committed_under: LeaderId) -> bool:
    """Whether a node that holds ``vote`` may truncate its copy of the entry ``committed``.

    It may if it follows a leader that came after the entry's author and before the leader that committed the entry.
    Such a leader need not have the entry. The node has not heard of the commit, so it is not part of the quorum that
    holds the entry.
    """
    return vote.committed and committed.leader_id < vote.leader_id < committed_under
