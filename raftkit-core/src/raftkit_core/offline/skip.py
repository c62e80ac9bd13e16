"""Implements ``raftkit storage skip``: marks a committed entry that crashes the state machine, so that the node rejects
the entry's command instead of applying it."""

from __future__ import annotations

from raftkit_core.errors import ConditionFailed
from raftkit_core.offline.machine import standing_of
from raftkit_core.offline.store import OfflineStore
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.receipts import ReceiptFile
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.log_id import index_of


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
        return entry.kind == NORMAL and decode_envelope(entry.payload).machine == machine
    except DECODE_ERRORS:
        return False


async def skip(store: OfflineStore, entry: Entry) -> None:
    """Record durably that the node must refuse ``entry`` instead of applying it. Idempotent."""
    await store.log.save_identity(store.identity.skipping([entry.log_id]))
