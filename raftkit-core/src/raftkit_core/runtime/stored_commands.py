"""Checks at a start that edited code can read the commands that it is going to replay."""

from __future__ import annotations

import asyncio

from raftkit_core.runtime.log_writer import read_stored
from raftkit_core.runtime.recovery import SCAN_BYTES
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import index_of

ENTRIES_IN_A_STEP = 1024


async def check_stored_commands(
    identity: StoreIdentity, storage: RaftLogStorage, snapshots: RaftSnapshotStorage, machine: RaftStateMachine
) -> None:
    """Check the entries after the snapshot, if the commands of ``machine`` have changed since the node last ran.
    Raises: LevelMismatch, StorageError."""
    stored = (identity.levels or {}).get(machine.name)
    if not isinstance(machine, ClassMachine) or stored is None or not stored.layout:
        return
    if (check := machine.check_edit(stored.layout, stored.level)) is None:
        return
    log, snapshot = await storage.read_state(), await snapshots.current()
    start = max(index_of(log.last_purged), -1 if snapshot is None else index_of(snapshot.last_log_id)) + 1
    while start < (stop := min(index_of(log.last_log_id) + 1, start + ENTRIES_IN_A_STEP)):
        entries = await read_stored(storage, start, stop, SCAN_BYTES)
        for entry in entries:
            if entry.log_id not in (identity.skipped or ()) and (body := _command_in(entry, machine.name)):
                check(body, f"entry {entry.index} of the log")
        start += len(entries)
        await asyncio.sleep(0)


def _command_in(entry: Entry, machine: str) -> bytes | None:
    try:
        envelope = decode_envelope(entry.payload) if entry.kind == NORMAL else None
    except DECODE_ERRORS:
        return None
    return envelope.body if envelope is not None and envelope.machine == machine else None
