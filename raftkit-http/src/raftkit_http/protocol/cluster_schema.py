"""The bodies of the routes that show and administer a cluster: its members, leader, health, snapshots and restores."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkit_core.admin.status import MemberStatus, NodeStatus, PeerLink, PlacesStatus
from raftkit_core.types.log_id import LOG_ID_PATTERN
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.metrics import NodeEvent
from raftkit_http.protocol.schema import MAX_SAFE_INT, Request
from raftkit_http.protocol.settings import with_port

MAX_MEMBERS = 256

NodeIdText = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")]
Address = Annotated[str, Meta(min_length=1, max_length=512, pattern=r"^[\x21-\x7e]+\Z")]
"""Printable ASCII without spaces. A line break could forge a header or a log line."""
TagText = Annotated[str, Meta(max_length=256, pattern=r"^[^\x00-\x1f\x7f]*\Z")]


class NodeBody(Request):
    """The addresses, storage id and tags of a node in a request; the JSON form of
    :class:`~raftkit_core.types.membership.Node`."""

    peer: Address
    client: Address | None = None
    store_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")] | None = None
    tags: Annotated[dict[TagText, TagText], Meta(max_length=32)] = msgspec.field(default_factory=dict)

    def to_node(self) -> Node:
        client = None if self.client is None else with_port(self.client)
        return Node(with_port(self.peer), client, self.store_id, dict(self.tags))


class InitializeRequest(Request):
    members: Annotated[dict[NodeIdText, NodeBody], Meta(min_length=1, max_length=MAX_MEMBERS)]


class MembershipRequest(Request, kw_only=True):
    """Base of the requests that change the membership. With ``if_membership``, a ``membership_id`` from an earlier
    response, nothing is changed unless that membership is still the current one."""

    if_membership: Annotated[str, Meta(pattern=LOG_ID_PATTERN)] | None = None


class AddLearnerRequest(MembershipRequest):
    """A request to add a learner. With ``blocking``, the response comes when the learner has caught up. With ``bind``,
    the membership records the unique id of the learner's current storage, so that the cluster notices if the node later
    returns with other or empty storage."""

    id: NodeIdText
    node: NodeBody
    blocking: bool = True
    bind: bool = True


class ChangeMembersRequest(MembershipRequest):
    """A request to replace the voters. With ``retain``, removed voters stay as learners. ``force`` allows the change
    even if too few of the new voters are reachable to form a quorum."""

    voters: Annotated[list[NodeIdText], Meta(min_length=1, max_length=MAX_MEMBERS)]
    retain: bool = False
    force: bool = False


class PromoteRequest(MembershipRequest):
    """Learners that become voters."""

    ids: Annotated[list[NodeIdText], Meta(min_length=1, max_length=MAX_MEMBERS)]


class SetMembersRequest(MembershipRequest):
    """The desired voters, each with its address. With ``retain``, removed voters stay as learners."""

    members: Annotated[dict[NodeIdText, NodeBody], Meta(min_length=1, max_length=MAX_MEMBERS)]
    retain: bool = False


class MoveMemberRequest(MembershipRequest):
    """A request to change the address of a member. The member keeps its role and the storage id that is recorded for
    it. Its tags change only if tags are given. ``force`` allows the move even if the quorum needs the member, and it
    does not answer at the new address."""

    id: NodeIdText
    node: NodeBody
    force: bool = False


class RemoveMembersRequest(MembershipRequest):
    ids: Annotated[list[NodeIdText], Meta(min_length=1, max_length=MAX_MEMBERS)]


class TransferRequest(Request):
    to: NodeIdText | None = None


class PriorityRequest(Request):
    """A request to set the priority of a member, from 0 to 100. With null, its tag ``priority`` applies again."""

    id: NodeIdText
    priority: int | None


class PrepareEditRequest(Request):
    cancel: bool = False


class UploadRequest(Request):
    """A piece of a backup, in base64. ``upload`` is a random name for the whole file."""

    upload: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=MAX_SAFE_INT)]
    data: bytes


class UploadAnswer(msgspec.Struct, frozen=True):
    size_bytes: int


class RestoreRequest(Request):
    """``into`` and ``without`` count in the first request, which checks the backup."""

    upload: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    index: Annotated[int, msgspec.Meta(ge=0, le=MAX_SAFE_INT)] = 0
    into: Annotated[str, msgspec.Meta(max_length=256)] | None = None
    without: Annotated[list[NodeIdText], msgspec.Meta(max_length=MAX_MEMBERS)] = msgspec.field(default_factory=list)
    cancel: bool = False
    pause: bool = False


class MembersAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The effective membership as this node knows it."""

    members: list[MemberStatus]
    joint: bool
    log_index: int | None
    id: str
    leader: str | None
    term: int
    membership_id: str | None = None


class LinksAnswer(msgspec.Struct, frozen=True, kw_only=True):
    links: list[PeerLink]


class LeaderAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The current leader. ``leader`` is null if this node knows no leader."""

    leader: str | None
    node: Node | None
    term: int


class Quorum(msgspec.Struct, frozen=True, kw_only=True):
    """The number of working voters, the number of voters needed for a quorum, and the total number of voters."""

    working: int
    needed: int
    voters: int


class ClusterNode(msgspec.Struct, frozen=True, kw_only=True):
    """A member as seen by the node that was asked. If the member does not respond, ``status`` is null and ``error``
    gives the reason. If it does, ``flaws`` has a phrase for each reason why it is not healthy."""

    id: str
    node: Node | None
    voter: bool
    error: str | None
    lag_entries: int | None
    last_contact_ms: int | None
    status: NodeStatus | None
    events: list[NodeEvent]
    flaws: list[str] = []


class ClusterAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster status. ``state`` is healthy, degraded, diverged, split, waiting, no leader, no quorum or not
    initialized.
    ``verdict`` and ``next_step`` are texts for people to read. ``may_read_state`` says whether the node runs a
    replicated class whose data the caller may get from ``/v1/state``."""

    asked: str
    cluster: str
    cluster_id: str | None
    state: str
    verdict: str
    next_step: str | None
    leader: str | None
    term: int
    joint: bool
    quorum: Quorum
    nodes: list[ClusterNode]
    places: PlacesStatus | None = None
    may_read_state: bool = False


class EventsAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Recent events of the node that was asked, oldest first."""

    id: str
    events: list[NodeEvent]


class InitializeAnswer(msgspec.Struct, frozen=True, kw_only=True):
    members: list[str]


class SnapshotAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The response to a snapshot request. ``node`` now has a snapshot of everything that it had applied."""

    node: str


class HealthAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The response to a health probe. ``/livez`` sets ``alive``, and ``/readyz`` sets ``ready``."""

    node: str
    alive: bool | UnsetType = UNSET
    ready: bool | UnsetType = UNSET


class RouteAnswer(msgspec.Struct, frozen=True, kw_only=True):
    method: str
    path: str
    summary: str
    role: str


class IndexAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The routes that this node serves."""

    node: str
    routes: list[RouteAnswer]


class TransferAnswer(msgspec.Struct, frozen=True, kw_only=True):
    leader: str


def member_list(membership: Membership) -> list[MemberStatus]:
    """Members in the order of their ids."""
    return [
        MemberStatus(id=node_id, node=node, voter=membership.is_voter(node_id))
        for node_id, node in membership.nodes.items()
    ]
