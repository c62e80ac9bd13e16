"""Preconditions of a write, checked when it is proposed."""

import msgspec

from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import LeaderId


class WriteCondition(msgspec.Struct, frozen=True, kw_only=True):
    """Conditions that the leader checks before it appends an entry. A field that is None is not checked.

    ``leader_id`` requires the same leader and term, so that no other leader has written in between. ``last_log_id``
    requires that the log has not grown. ``membership_log_id`` requires that the latest membership in the log has not
    changed.
    """

    leader_id: LeaderId | None = None
    last_log_id: LogId | None = None
    membership_log_id: LogId | None = None

    def __post_init__(self) -> None:
        if isinstance(self.leader_id, str):
            raise TypeError(f"leader_id is a LeaderId, with its term, not {self.leader_id!r}; use term.write(command)")
