"""Implements ``raftkit storage skip``: records the request to skip an entry that crashes the state machine, or
withdraws it. The running nodes then agree on it (``requests/skips.py``)."""

from collections.abc import Collection

import msgspec

from raftkit_core.errors import ConditionFailed, PluginError
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.store import OfflineStore, walk_log
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.receipts import ReceiptFile
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import EFFECTS, MEMBERSHIP, NORMAL, Entry, decode_envelope, decode_membership
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, next_index
from raftkit_core.types.membership import Membership, Node
from raftkit_core.types.skips import Skip
from raftkit_core.util.upgrade_hints import upgrade_hint


async def entry_to_skip(store: OfflineStore, machine: RaftStateMachine, context: AdapterContext, index: int) -> Entry:
    """Return the entry at ``index``, after checking that the operator may exclude it from being applied.

    Raises: ConditionFailed unless it is a command that this node has never applied.
    """
    identity, log = store.identity, await store.log.read_state()
    receipts, unfinished = ReceiptFile(context.data_dir, lambda: identity).read() if context.data_dir else ([], None)
    hint = "start the node again: its log names the entry"
    if unfinished is not None:
        hint = f"its last run ended in entry {unfinished}: raftkit storage skip {unfinished}"
    standing = await standing_of(store, machine, context)
    if index <= max(index_of(standing.applied), index_of(log.last_purged), *(each.log_index for each in receipts)):
        if any(each.index == index for each in identity.skipped or ()):
            raise ConditionFailed(f"{identity.node_id} has skipped entry {index} already", hint="start the node")
        raise ConditionFailed(f"{identity.node_id} has applied entry {index}, and may have acknowledged it", hint=hint)
    if index > index_of(log.last_log_id):
        raise ConditionFailed(
            f"the log of {identity.node_id} ends before entry {index}",
            hint="skip it on the nodes that have it; this one learns that from them" if unfinished is None else hint,
        )
    (entry,) = await store.log.read(index, index + 1, 0)
    if not _is_command(entry, identity.machine):
        raise ConditionFailed(f"entry {index} is not a command of {identity.machine}", hint=hint)
    if unfinished not in (None, index):
        raise ConditionFailed(f"entry {index} is not the one that stopped {identity.node_id}", hint=hint)
    return entry


def _is_command(entry: Entry, machine: str) -> bool:
    try:
        return entry.kind == NORMAL and decode_envelope(entry.payload).machine in (machine, EFFECTS)
    except DECODE_ERRORS:
        return False


async def plan_skip(
    store: OfflineStore,
    machine: RaftStateMachine,
    context: AdapterContext,
    log_id: LogId,
    lost: Collection[NodeId],
    random_hex: str,
) -> Skip:
    """Return the request to skip an entry that :func:`entry_to_skip` has returned. It is final at once if there is no
    other member to ask. Raises: ConditionFailed if the members ``lost`` cannot be declared lost."""
    identity = store.identity
    me = identity.node_id
    memberships = await _memberships_since(store, machine, context, log_id.index)
    if identity.needs_index_jump:  # `raftkit recover` has given up the data of all other members
        memberships = [Membership.of([(me,)], {me: Node("")})]
    # The oldest record of a node counts, because a store that replaced it cannot know what it had applied.
    nodes = {node_id: node for each in reversed(memberships) for node_id, node in each.nodes.items()}
    # A new member may not have reached its own membership entry yet. The others know its address.
    is_replaced = nodes.setdefault(me, Node("")).store_id not in (None, identity.store_id)
    if is_replaced and me not in lost:
        raise ConditionFailed(
            f"the former store of {me} may have acknowledged entry {log_id.index}",
            hint=f"to skip it all the same, add --lost {me}",
        )
    if strangers := sorted(each for each in lost if each not in nodes or (each == me and not is_replaced)):
        others = ", ".join(sorted(nodes.keys() - {me})) or "none"
        raise ConditionFailed(
            f"{', '.join(strangers)} cannot be declared lost", hint=f"the other members are: {others}"
        )
    members = {node_id: node for node_id, node in sorted(nodes.items()) if node_id not in lost}
    members[me] = msgspec.structs.replace(nodes[me], store_id=identity.store_id)
    if not memberships[-1].is_quorum(members):
        raise ConditionFailed(
            f"without {', '.join(sorted(lost))} the cluster has no majority", hint="first run raftkit recover"
        )
    is_final = len(members) == 1 or log_id in (identity.skipped or ())
    return Skip(log_id, me, random_hex, members, tuple(sorted(lost)), "final" if is_final else "pending")


async def _memberships_since(
    store: OfflineStore, machine: RaftStateMachine, context: AdapterContext, index: int
) -> list[Membership]:
    """Return the membership that was in force at ``index``, and all later ones."""
    standing, log = await standing_of(store, machine, context), await store.log.read_state()
    found = [standing.membership.membership]
    first = max(next_index(standing.applied), next_index(log.last_purged))
    async for entries in walk_log(store.log, first, index_of(log.last_log_id)):
        for entry in entries:
            if entry.kind == MEMBERSHIP:
                found = [*(found if entry.index > index else ()), decode_membership(entry.payload)]
    return found


async def prepare_store(store: OfflineStore) -> None:
    """Write the identity's field ``skips``, so that after reopening :func:`request_skip` can tell that it is kept."""
    await store.save_identity(store.identity.with_skips(store.identity.skips or ()))


async def request_skip(store: OfflineStore, skip: Skip) -> None:
    """Save ``skip`` in place of this store's earlier request or withdrawal for the entry. The store must have been
    reopened since :func:`prepare_store`. Raises: PluginError."""
    identity = store.identity
    if skip.log_id in (identity.skipped or ()):
        return
    if skip.state == "final":
        others = [each for each in identity.skips or () if each.log_id != skip.log_id]
        await store.save_identity(identity.with_skips([*others, skip]).skipping([skip.log_id]))
    elif identity.skips is msgspec.UNSET:
        raise PluginError(
            f"the storage of {store.location} drops the field skips of the identity, so it cannot keep the request",
            hint=f"{upgrade_hint(store.log)}; or move the store: raftkit storage migrate",
        )
    else:
        await store.save_identity(identity.with_skips([*_without_own(store, skip.log_id), skip]))


async def withdraw_skip(store: OfflineStore, index: int, *, write: bool = True) -> list[NodeId]:
    """Drop this store's request to skip the entry at ``index``, and make it confirm no further one. Returns the other
    nodes whose requests it has confirmed already. They drop theirs when they hear of this, unless it is final by then.

    Raises: ConditionFailed if the skip has taken effect here, or no request is known.
    """
    identity = store.identity
    if any(each.index == index for each in identity.skipped or ()):
        raise ConditionFailed(
            f"the skip of entry {index} has taken effect", hint="once the nodes run, send the command again"
        )
    log_id = next((each.log_id for each in identity.skips or () if each.log_id.index == index), None)
    if log_id is None:
        raise ConditionFailed(
            f"{identity.node_id} knows no request to skip entry {index}", hint="withdraw it on the nodes that have it"
        )
    others = _without_own(store, log_id)
    if write:
        await store.save_identity(identity.with_skips([*others, Skip(log_id, identity.node_id, state="withdrawn")]))
    return sorted({each.requester for each in others if each.log_id == log_id})


def _without_own(store: OfflineStore, log_id: LogId) -> list[Skip]:
    """Return the store's skips without its own request or withdrawal for ``log_id``."""
    me = store.identity
    return [
        each
        for each in me.skips or ()
        if each.log_id != log_id or not (each.state == "withdrawn" or each.is_request_of(me.node_id, me.store_id))
    ]
