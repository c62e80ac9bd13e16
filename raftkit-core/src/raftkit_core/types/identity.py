"""The identity of a store (one node's stored data). It is saved beside the log and checked when the store is opened."""

from collections.abc import Iterable

import msgspec
from msgspec import UNSET, UnsetType

from raftkit_core.types.ids import DEFAULT_GROUP, NodeId
from raftkit_core.types.levels import StoredLevel
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.skips import Skip

STORE_FORMAT = 2
"""The newest supported format of a node's stored data. New data has format 1. It is marked as format 2 before the
cluster enables a new feature version of a state machine, so that older releases, which would ignore that version,
refuse to open it."""

PENDING_SKIP_FORMAT = 3
"""The format of a node's stored data for as long as it has a pending request to skip an entry. Older releases, which
would apply the entry, refuse to open it."""


class StoreIdentity(msgspec.Struct, frozen=True):
    """Records which node and cluster a store (one node's stored data) belongs to.

    - ``store_id``: 32 random hex digits, by which peers notice if the node's data was replaced.
    - ``cluster_id``: 32 hex digits; None until the node belongs to a cluster.
    - ``largest_lease_ms``: the largest lease that this node ever acknowledged. After a restart it grants no vote for
      that long.
    - ``retired``: the reason why no node may open the store again, such as a migration.
    - ``needs_rejoin``: set while the store is empty but a cluster's membership records another store id for this node.
      Until it has joined, the node must not initialize a cluster.
    - ``addresses``: new member addresses, set while the node was stopped. They replace the addresses in every
      membership up to ``addresses.log_id``.

    ``needs_rejoin`` and ``addresses`` are omitted from the encoding if they are not set.
    """

    node_id: NodeId
    store_id: str
    cluster: str
    group: str = DEFAULT_GROUP
    cluster_id: str | None = None
    single_term_leader: bool = False
    machine: str = ""
    largest_lease_ms: int = 0
    retired: str = ""
    format: int = 1
    needs_rejoin: str | UnsetType = UNSET
    addresses: StoredMembership | UnsetType = UNSET
    levels: dict[str, StoredLevel] | UnsetType = UNSET
    """For each state machine, its feature version and its command and state types, as they were when this node last
    worked with a quorum. A start checks them, to detect code that cannot read the stored data."""
    skipped: tuple[LogId, ...] | UnsetType = UNSET
    """Log ids of commands that crash the state machine and that an operator has marked with ``raftkit storage skip``.
    They are refused instead of applied."""
    needs_index_jump: bool | UnsetType = UNSET
    """Set by a restore or a recovery. At its next start, the node advances its log index beyond the indexes that the
    former cluster used."""
    skips: tuple[Skip, ...] | UnsetType = UNSET
    """The requests to skip an entry that this node has made or confirmed."""
    settling: tuple[int, int] | UnsetType = UNSET
    """A feature version of the system machine that was not enabled yet when this node stopped as its cluster's only
    member, and the wall-clock time of the first such stop, in seconds."""
    has_shared_address: bool | UnsetType = UNSET
    """Unused. Releases up to 0.1.23 set it once another group has been served at this node's address."""
    initial_digest: str | UnsetType = UNSET
    """The digest of an application's own state machine before the first entry, until a peer's snapshot replaces the
    state. Nodes that differ in it have started with data that is not in the log."""
    has_snapshot_in: str | UnsetType = UNSET
    """The folder in which a node with ``rejoin_after_damage`` has a snapshot, or writes one before it purges; with a
    durable state machine, the path of that machine's data. If a start misses the state there, it was lost; otherwise
    the node may have been started with other settings."""
    python: str | UnsetType = UNSET
    """The minor version of Python, such as "3.14", on which the node has last started. Releases up to 0.1.24 ignore
    it, and drop it when they save the identity."""

    @property
    def pending_skips(self) -> tuple[Skip, ...]:
        return tuple(skip for skip in self.skips or () if skip.state == "pending")

    def with_skips(self, skips: Iterable[Skip]) -> StoreIdentity:
        """Return a copy of this identity with ``skips`` in place of its own, and the format that they need."""
        changed = msgspec.structs.replace(self, skips=tuple(skips))
        needed = PENDING_SKIP_FORMAT if changed.pending_skips else min(self.format, STORE_FORMAT)
        return msgspec.structs.replace(changed, format=needed)

    def skipping(self, log_ids: Iterable[LogId]) -> StoreIdentity:
        """Return a copy of this identity that also lists ``log_ids`` as entries whose commands must be refused instead
        of applied."""
        merged = dict.fromkeys((*(self.skipped or ()), *log_ids))
        return msgspec.structs.replace(self, skipped=tuple(merged))


class PeerIdentity(msgspec.Struct, frozen=True):
    """The node at the other end of a connection, as it identified itself in the handshake. Passed to every handler of a
    peer's request.

    ``start`` is a random id of the peer's process; "" if it sent none.
    """

    node_id: NodeId
    store_id: str
    protocol: int = 1
    start: str = ""


__all__ = ["PeerIdentity", "StoreIdentity"]
