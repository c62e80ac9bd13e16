"""Sets new member addresses in each store of a stopped cluster.

This is needed if the addresses of all nodes have changed: the nodes cannot reach each other, so no leader can be
elected to change the membership. The log stays unchanged. The addresses are saved in the store's identity record,
beside the log, and used until the log has a newer membership.
"""

from collections.abc import Mapping

import msgspec

from raftkit_core.errors import IdentityError
from raftkit_core.offline.machine import Standing
from raftkit_core.offline.recover import look
from raftkit_core.offline.store import OfflineStore
from raftkit_core.types.ids import NodeId
from raftkit_core.types.membership import Membership, Node, StoredMembership


async def set_addresses(
    store: OfflineStore, standing: Standing, addresses: Mapping[NodeId, Node], *, write: bool = True
) -> Membership:
    """Save new ``addresses`` for some members, and return the resulting membership. Other members keep their addresses.
    If ``write`` is False, nothing is saved.

    Raises: IdentityError if a node is not a member, or the store is retired (marked so that no node may start on it);
    StorageError.
    """
    found = await look(store, standing)
    if found.retired:
        raise IdentityError(f"{store.location} is retired: {found.retired}", hint="name the store the node starts on")
    saved = store.identity.addresses
    held = found.membership.with_addresses(saved) if saved else found.membership
    strangers = sorted(set(addresses) - set(held.membership.nodes))
    if strangers:
        raise IdentityError(
            f"{', '.join(strangers)}: not a member of the cluster ({', '.join(held.membership.nodes) or 'no members'})",
            hint="name members only; add others once the cluster serves: raftkit member add",
        )
    given = StoredMembership(found.last_log_id, Membership(held.membership.configs, dict(addresses)))
    moved = held.with_addresses(given)
    if write:
        await store.save_identity(
            msgspec.structs.replace(store.identity, addresses=StoredMembership(found.last_log_id, moved.membership))
        )
    return moved.membership
