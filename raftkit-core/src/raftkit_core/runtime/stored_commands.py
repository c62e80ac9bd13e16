"""Checks at a start that edited code can read the commands that it is going to replay."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial

from raftkit_core.errors import BadCommand, StorageError
from raftkit_core.runtime.log_writer import read_stored
from raftkit_core.runtime.recovery import SCAN_BYTES
from raftkit_core.runtime.replay_check import unreadable_command
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.state_machine.effects import EffectMachine
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.state_machine.levels import Levels, ran_on_every_node
from raftkit_core.storage.interface import RaftLogStorage, RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import read_snapshot
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import NORMAL, Entry, decode_envelope
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.kv import KV_MACHINE
from raftkit_core.types.levels import StoredLevel
from raftkit_core.types.log_id import index_of

ENTRIES_IN_A_STEP = 1024


async def check_stored_commands(
    identity: StoreIdentity, storage: RaftLogStorage, snapshots: RaftSnapshotStorage, machine: RaftStateMachine
) -> None:
    """Check the entries after the snapshot, if the commands of ``machine`` have changed since the node last ran.
    Raises: LevelMismatch, StorageError."""
    stored = (identity.levels or {}).get(machine.name)
    check = _check_for(machine, stored) if stored else await _check_without_level(identity, snapshots, machine)
    if check is not None:
        async with aclosing(commands_to_replay(identity, storage, snapshots, machine)) as commands:
            async for index, body in commands:
                check(body, f"entry {index} of the log")


async def commands_to_replay(
    identity: StoreIdentity, storage: RaftLogStorage, snapshots: RaftSnapshotStorage, machine: RaftStateMachine
) -> AsyncGenerator[tuple[int, bytes]]:
    """Yield the index and the body of each command in the log that is not in the saved state. Raises: StorageError."""
    log = await storage.read_state()
    snapshot = await snapshots.current()
    state = await machine.applied_state()
    start = max(map(index_of, (log.last_purged, state.applied, None if snapshot is None else snapshot.last_log_id))) + 1
    while start < (stop := min(index_of(log.last_log_id) + 1, start + ENTRIES_IN_A_STEP)):
        entries = await read_stored(storage, start, stop, SCAN_BYTES)
        for entry in entries:
            if entry.log_id not in (identity.skipped or ()) and (body := _command_in(entry, machine.name)):
                yield entry.index, body
        start += len(entries)
        await asyncio.sleep(0)


def _check_for(machine: RaftStateMachine, stored: StoredLevel) -> Callable[[bytes, str], None] | None:
    if isinstance(machine, ClassMachine):
        return machine.check_edit(stored.layout, stored.level) if stored.layout else None
    if machine.name == KV_MACHINE:
        return None
    # A log may hold commands that were always unreadable, so the same types must start on it.
    levels = Levels.of(machine)
    is_same = any(each.description(stored.level) == stored.places for each in (levels, levels.with_annotated_types()))
    return None if is_same else partial(_check_readable, machine)


async def _check_without_level(
    identity: StoreIdentity, snapshots: RaftSnapshotStorage, machine: RaftStateMachine
) -> Callable[[bytes, str], None] | None:
    """A node that ends right after its first commit has saved no level, so only its data tells where the commands of
    its class have run. A restored backup may switch to the leader."""
    if not isinstance(machine, EffectMachine) or machine.leader_runs_from > 1:
        return None

    def refuse(*_: object) -> None:
        raise ran_on_every_node(machine.name, type(machine), 1)

    with suppress(StorageError):  # the recovery deals with a damaged snapshot
        if not identity.needs_index_jump and (source := await snapshots.source()) is not None:
            try:
                (system := SystemMachine()).restore((await read_snapshot(source.open(0))).system)
            finally:
                await source.close()
            if not (system.stored_types or system.last_effect):
                refuse()
    return refuse


def _check_readable(machine: RaftStateMachine, body: bytes, where: str) -> None:
    try:
        machine.codec.decode_command(body)
    except (BadCommand, ValueError) as error:
        raise unreadable_command(machine.name, where, error) from error


def _command_in(entry: Entry, machine: str) -> bytes | None:
    try:
        envelope = decode_envelope(entry.payload) if entry.kind == NORMAL else None
    except DECODE_ERRORS:
        return None
    return envelope.body if envelope is not None and envelope.machine == machine else None
