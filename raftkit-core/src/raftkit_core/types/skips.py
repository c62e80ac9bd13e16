"""What nodes store and exchange to agree on skipping an entry. The protocol is described in ``requests/skips.py``."""

from typing import Literal

import msgspec

from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import Node


class Skip(msgspec.Struct, frozen=True):
    """An operator's request to skip the entry ``log_id``, made with ``raftkit storage skip`` on the node ``requester``.

    - ``id``: random, so that a confirmation of a withdrawn request does not count for a later one.
    - ``members``: the nodes that may have applied the entry and must confirm that they have not, including the
      requester. Members that join later must confirm too.
    - ``lost``: the members that the operator has excused from confirming.
    - ``state``: a node that stores a ``pending`` request does not apply the entry. A node that stores a ``withdrawn``
      one confirms no further request for the entry.
    """

    log_id: LogId
    requester: NodeId
    id: str = ""
    members: dict[NodeId, Node] = {}
    lost: tuple[NodeId, ...] = ()
    state: Literal["pending", "final", "withdrawn"] = "pending"

    def has_member(self, node_id: NodeId, store_id: str) -> bool:
        """Whether ``members`` has this node with this store. A store that replaced it cannot know what it applied."""
        return node_id in self.members and self.members[node_id].store_id in (None, store_id)

    def is_request_of(self, node_id: NodeId, store_id: str) -> bool:
        return node_id == self.requester and self.has_member(node_id, store_id)


class SkipReport(msgspec.Struct, frozen=True):
    """What a node says about skips in a handshake. ``skips`` and ``skipped`` are durable there.

    ``applied_index`` is the last entry that it has ever applied, and ``membership_index`` the index of its newest
    membership; 0 if there is none.
    """

    skips: tuple[Skip, ...] = ()
    skipped: tuple[LogId, ...] = ()
    applied_index: int = 0
    membership_index: int = 0


__all__ = ["Skip", "SkipReport"]
