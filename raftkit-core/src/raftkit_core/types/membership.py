"""Cluster membership: nodes, voter configurations, and the ways to change them."""

from collections.abc import Iterable, Mapping
from typing import TypeAlias

import msgspec

from raftkit_core.types.ids import NodeId, is_node_id
from raftkit_core.types.log_id import LogId, log_id_le

PRIORITY_TAG = "priority"
SET_PRIORITY_TAG = "raftkit.priority"
"""The priority that an operator has set. It overrides the one with which the node was started."""
PRIORITY_MAX = 100
PRIORITIES = {str(number): number for number in range(PRIORITY_MAX + 1)}
"""The valid values of both tags."""


class Node(msgspec.Struct, frozen=True, omit_defaults=True):
    """The addresses of a member, and the id of its stored data.

    ``peer`` is parsed only by the network plugin; ``client=None`` means that clients use the same address. As on the
    command line, ``wire://h:1?client=http://h:2`` gives both. ``store_id``
    (32 hex digits) identifies the member's stored data. If the member reports another id, its data was lost or
    replaced, and its votes and acknowledgements do not count. If ``store_id`` is None, any id is accepted and this
    protection is off (``bind=False``).
    """

    peer: str
    client: str | None = None
    store_id: str | None = None
    tags: dict[str, str] = {}

    @property
    def client_address(self) -> str:
        """Where clients reach this node."""
        return self.peer if self.client is None else self.client

    @property
    def priority(self) -> int:
        """From 0 to 100, by default 1. The healthy voter with the highest priority leads."""
        return PRIORITIES.get(self.tags.get(SET_PRIORITY_TAG, self.tags.get(PRIORITY_TAG, "")), 1)

    def with_store_of(self, known: Node) -> Node:
        """Return a node with this node's addresses, and with the store id and tags of ``known``."""
        return Node(self.peer, self.client, known.store_id, known.tags)


def with_client_split(node: Node) -> Node:
    """Move the option ``client`` of an address such as ``tcp://h:1?client=http://h:2`` to ``node.client``, unless that
    is given. Other options stay with the peer address, and so does a ``client`` that is not a URL."""
    address, _, query = node.peer.partition("?")
    options = query.split("&")
    clients = [each.removeprefix("client=") for each in options if each.startswith("client=")]
    if not clients or "://" not in clients[0]:
        return node
    others = "&".join(each for each in options if each and not each.startswith("client="))
    return msgspec.structs.replace(
        node, peer=f"{address}?{others}" if others else address, client=node.client or clients[0]
    )


def with_set_priority(node: Node, known: Node | None) -> Node:
    """Return the announced ``node`` with the priority that an operator has set for the member ``known``."""
    if known is None or SET_PRIORITY_TAG not in known.tags:
        return node
    return msgspec.structs.replace(node, tags=node.tags | {SET_PRIORITY_TAG: known.tags[SET_PRIORITY_TAG]})


VoterSet: TypeAlias = tuple[NodeId, ...]


class Membership(msgspec.Struct, frozen=True):
    """The members of a cluster: one set of voters (two during a joint consensus), and all nodes, learners included.

    ``configs`` has sorted tuples without repetition; ``nodes`` has sorted keys and never changes. A quorum is a strict
    majority in *every* configuration; without a configuration there is no quorum.
    """

    configs: tuple[VoterSet, ...] = ()
    nodes: dict[NodeId, Node] = {}

    @classmethod
    def of(cls, configs: Iterable[Iterable[NodeId]], nodes: Mapping[NodeId, Node]) -> Membership:
        """Create a membership with everything sorted.

        Raises:
            ValueError: a configuration is empty, a voter has no node, or a node id is malformed.
        """
        sorted_configs = tuple(tuple(sorted(set(config))) for config in configs)
        membership = cls(sorted_configs, {node_id: nodes[node_id] for node_id in sorted(nodes)})
        problem = membership.problem()
        if problem is not None:
            raise ValueError(problem)
        return membership

    def problem(self) -> str | None:
        """Why this membership is invalid; None if it is valid."""
        for config in self.configs:
            if not config:
                return "a voter configuration must not be empty"
            if list(config) != sorted(set(config)):
                return "the voters of a configuration are not sorted"
            for voter in config:
                if voter not in self.nodes:
                    return f"voter {voter[:80]} has no node"
        if list(self.nodes) != sorted(self.nodes):
            return "the nodes are not sorted"
        for node_id in self.nodes:
            if not is_node_id(node_id):
                return f"{node_id[:80]!r} is not a node id: use 1 to 63 of [A-Za-z0-9._-], first a letter or digit"
        return None

    @property
    def voter_ids(self) -> VoterSet:
        """All voters of all configurations, sorted."""
        if len(self.configs) == 1:
            return self.configs[0]
        return tuple(sorted({voter for config in self.configs for voter in config}))

    @property
    def learner_ids(self) -> VoterSet:
        """All nodes without a vote, sorted."""
        voters = set(self.voter_ids)
        return tuple(node_id for node_id in self.nodes if node_id not in voters)

    @property
    def is_joint(self) -> bool:
        return len(self.configs) > 1

    def is_voter(self, node_id: NodeId) -> bool:
        return any(node_id in config for config in self.configs)

    def preferred_to(self, node_id: NodeId) -> list[NodeId]:
        """The voters with a higher priority than the voter ``node_id``; none if that is not a voter."""
        if not self.is_voter(node_id):
            return []
        return [voter for voter in self.voter_ids if self.nodes[voter].priority > self.nodes[node_id].priority]

    def has_members_of(self, other: Membership) -> bool:
        """Whether the two memberships are equal apart from client addresses, which members publish automatically."""
        return self.configs == other.configs and self._without_clients() == other._without_clients()

    def _without_clients(self) -> dict[NodeId, Node]:
        return {node_id: msgspec.structs.replace(node, client=None) for node_id, node in self.nodes.items()}

    def is_quorum(self, node_ids: Iterable[NodeId]) -> bool:
        """Whether ``node_ids`` is a strict majority in every configuration (False without any configuration)."""
        present = set(node_ids)
        if not self.configs:
            return False
        return all(2 * sum(voter in present for voter in config) > len(config) for config in self.configs)


class StoredMembership(msgspec.Struct, frozen=True):
    """A membership and the log id of the entry that set it (None: never set)."""

    log_id: LogId | None = None
    membership: Membership = Membership()

    def condition_after(self, log_id: LogId, membership: Membership) -> LogId:
        """Return the log id that the next request of a multi-step membership change must pass as its precondition
        ``if_membership``.

        The caller's previous step wrote ``membership`` at ``log_id``. If only client addresses have changed since then,
        return the log id of this membership, so that the next step does not fail. Otherwise return ``log_id``.
        """
        is_same = log_id_le(log_id, self.log_id) and self.membership.has_members_of(membership)
        return self.log_id if is_same and self.log_id is not None else log_id

    def with_addresses(self, given: StoredMembership) -> StoredMembership:
        """Return this membership with the addresses from ``given``. If this membership is newer than ``given``, return
        it unchanged."""
        if not log_id_le(self.log_id, given.log_id):
            return self
        nodes = {
            node_id: node if (at := given.membership.nodes.get(node_id)) is None else at.with_store_of(node)
            for node_id, node in self.membership.nodes.items()
        }
        return StoredMembership(self.log_id, Membership(self.membership.configs, nodes))


class AddVoterIds(msgspec.Struct, frozen=True, tag="AddVoterIds"):
    """Make the members ``ids`` voters, in addition to the current voters. During a joint consensus, they are added to
    the new set of voters."""

    ids: tuple[NodeId, ...]


class AddVoters(msgspec.Struct, frozen=True, tag="AddVoters"):
    """Add ``nodes`` as voters. Nodes that are members already keep their addresses, tags and store id."""

    nodes: dict[NodeId, Node]


class RemoveVoters(msgspec.Struct, frozen=True, tag="RemoveVoters"):
    """Remove ``ids`` from the voters (during a joint consensus, from the new set of voters). Ids that are not voters
    are ignored."""

    ids: tuple[NodeId, ...]


class ReplaceAllVoters(msgspec.Struct, frozen=True, tag="ReplaceAllVoters"):
    """Make exactly ``ids`` the voters. Passing a plain collection of ids as the change has the same effect."""

    ids: tuple[NodeId, ...]


class AddNodes(msgspec.Struct, frozen=True, tag="AddNodes"):
    """Add ``nodes`` as learners. Nodes that are members already are left unchanged, including their addresses."""

    nodes: dict[NodeId, Node]


class SetNodes(msgspec.Struct, frozen=True, tag="SetNodes"):
    """Add ``nodes`` as learners, or replace their addresses and tags if they are members already. A member's store id
    (the id of its stored data) never changes."""

    nodes: dict[NodeId, Node]


class RemoveNodes(msgspec.Struct, frozen=True, tag="RemoveNodes"):
    """Remove the learners ``ids`` from the membership. The change is refused if one of them is a voter."""

    ids: tuple[NodeId, ...]


class ReplaceAllNodes(msgspec.Struct, frozen=True, tag="ReplaceAllNodes"):
    """Replace all members and their addresses by ``nodes``, which must include every voter. The set of voters stays the
    same."""

    nodes: dict[NodeId, Node]


class ReplaceLearner(msgspec.Struct, frozen=True):
    """Replace the whole record of a learner, including its store id. The change is refused for a voter. Only autopilot
    makes it, so it is not part of ``ChangeMembers``, which is sent between nodes."""

    id: NodeId
    node: Node


ChangeMembers: TypeAlias = (
    AddVoterIds | AddVoters | RemoveVoters | ReplaceAllVoters | AddNodes | SetNodes | RemoveNodes | ReplaceAllNodes
)


__all__ = ["AddVoterIds", "Membership", "Node", "RemoveNodes", "ReplaceAllVoters", "SetNodes", "StoredMembership"]
