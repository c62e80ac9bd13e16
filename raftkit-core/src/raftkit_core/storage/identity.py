"""Checks that stored data belongs to the node that opens it. Log storages and durable state machines call them."""

import msgspec

from raftkit_core.errors import IdentityError
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.identity import PENDING_SKIP_FORMAT, STORE_FORMAT, StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.util.shell_words import shell_word


class StoreOwner(msgspec.Struct, frozen=True):
    """Whom the data of a durable state machine belongs to. The machine stores it when it creates its data, and checks
    it at every ``open``."""

    node_id: NodeId
    group: str
    cluster: str
    machine: str

    @classmethod
    def of(cls, context: AdapterContext, machine: str) -> StoreOwner:
        """Return the owner for new data. ``machine`` is the ``name`` of the state machine."""
        return cls(context.node_id, context.group, context.cluster, machine)

    def check(self, context: AdapterContext, machine: str, location: str) -> None:
        """Refuse the data at ``location`` unless this stored owner is the one that opens it. Raises: IdentityError."""
        if self.machine != machine:
            raise IdentityError(
                f"{location} holds the state machine {self.machine}, not {machine}",
                hint=f"start it with the state machine {self.machine}, or give {machine} its own store",
            )
        _check_node(self, context, location)
        if self.cluster != context.cluster:
            raise IdentityError(
                f"{location} belongs to cluster {self.cluster}, not to {context.cluster}",
                hint=f"open it with the cluster name {shell_word(self.cluster)}, or give each cluster its own store",
            )


def check_store_identity(identity: StoreIdentity | None, context: AdapterContext, location: str) -> None:
    """Refuse stored data that belongs to another node or Raft group, or that has a newer format. ``identity`` is None
    for a new, empty store, which is accepted.

    Raises: IdentityError.
    """
    if identity is None:
        return
    if identity.format > (PENDING_SKIP_FORMAT if identity.pending_skips else STORE_FORMAT):
        raise IdentityError(
            f"{location} has store format {identity.format}, this version reads up to {STORE_FORMAT}",
            hint="open it with the newer raftkit that wrote it; if this version wrote it, the storage plugin has"
            " dropped the field skips of the identity: update the plugin, and replace this node's data",
        )
    _check_node(identity, context, location)


def _check_node(identity: StoreIdentity | StoreOwner, context: AdapterContext, location: str) -> None:
    if identity.node_id != context.node_id:
        raise IdentityError(
            f"{location} belongs to node {identity.node_id}, not to {context.node_id}",
            hint=f"start node {identity.node_id} on it, or give {context.node_id} its own store",
            reason="other_node",
        )
    if identity.group != context.group:
        raise IdentityError(
            f"{location} belongs to group {identity.group!r}, not to {context.group!r}",
            hint=f"open it as the group {identity.group!r}, or give each group its own store",
        )


__all__ = ["StoreOwner", "check_store_identity"]
