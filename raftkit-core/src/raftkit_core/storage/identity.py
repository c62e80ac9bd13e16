"""Checks that stored data belongs to the node that opens it. All log storages call this check."""

from __future__ import annotations

from raftkit_core.errors import IdentityError
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.identity import PENDING_SKIP_FORMAT, STORE_FORMAT, StoreIdentity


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
    if identity.node_id != context.node_id:
        raise IdentityError(
            f"{location} belongs to node {identity.node_id}, not to {context.node_id}",
            hint=f"start node {identity.node_id} on it, or give {context.node_id} its own store",
        )
    if identity.group != context.group:
        raise IdentityError(
            f"{location} belongs to group {identity.group!r}, not to {context.group!r}",
            hint="give each group its own store",
        )


__all__ = ["check_store_identity"]
