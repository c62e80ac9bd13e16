"""Keeps the committed membership beside the effective one, because a membership entry can be truncated.

A configuration is used as soon as its entry is appended, committed or not. There is at most one uncommitted membership,
so that a truncation can always return to the committed one.
"""

from raftkit_core.types.log_id import LogId, index_of, log_id_le, log_id_lt
from raftkit_core.types.membership import StoredMembership


class MembershipState:
    """The last committed membership of a node, and the effective one: the latest in its log, which it uses even before
    it is committed."""

    __slots__ = ("committed", "effective")

    def __init__(self, committed: StoredMembership | None = None, effective: StoredMembership | None = None) -> None:
        self.committed = StoredMembership() if committed is None else committed
        self.effective = self.committed if effective is None else effective

    @property
    def is_settled(self) -> bool:
        """Whether the effective membership is committed."""
        return self.effective.log_id == self.committed.log_id

    def append(self, membership: StoredMembership) -> None:
        """Make a newly appended membership the effective one. The previous one becomes the committed one, because a
        leader proposes a change only after the previous change is committed."""
        assert log_id_lt(self.effective.log_id, membership.log_id), (
            f"membership {membership.log_id} does not follow {self.effective.log_id}"
        )
        self.committed = self.effective
        self.effective = membership

    def commit(self, committed: LogId | None) -> None:
        """Mark the effective membership as committed if its entry is at or before ``committed``."""
        if log_id_le(self.effective.log_id, committed):
            self.committed = self.effective

    def move(self, given: StoredMembership) -> None:
        """Use the addresses in ``given`` for the members, unless the log has a newer membership."""
        is_settled = self.committed is self.effective
        self.committed = self.committed.with_addresses(given)
        self.effective = self.committed if is_settled else self.effective.with_addresses(given)

    def truncate(self, since: int) -> bool:
        """The log was truncated at ``since``; return whether that removed the effective membership."""
        if self.effective.log_id is None or self.effective.log_id.index < since:
            return False
        assert index_of(self.committed.log_id) < since, f"truncation at {since} below committed {self.committed.log_id}"
        self.effective = self.committed
        return True

    def replace(self, membership: StoredMembership) -> None:
        """A snapshot replaced the whole log, with all its memberships."""
        self.committed = self.effective = membership

    def install(self, snapshot_last: LogId, membership: StoredMembership) -> None:
        """Update the memberships after a snapshot replaced the log up to ``snapshot_last``. Later entries stay.

        If the snapshot covers the index of the effective membership, that local entry may never have been committed. So
        the snapshot's ``membership`` becomes both the committed and the effective one. Indexes are compared instead of
        log ids, because the local entry may come from a conflicting leader.
        """
        if snapshot_last.index >= index_of(self.effective.log_id):
            self.replace(membership)
        elif log_id_lt(self.committed.log_id, membership.log_id):
            self.committed = membership
