"""``Raft`` stays small enough to learn. What only raftkit's server and tools need belongs in ``NodeAccess``."""

from raftkit_core import Raft

MOST_MEMBERS = 95


def test_raft_has_a_limited_number_of_public_members():
    assert len([name for name in dir(Raft) if not name.startswith("_")]) <= MOST_MEMBERS
