"""Takes snapshots of a stopped node's durable state machine. A copy of a store needs such a snapshot if the log has
been purged and no longer contains the whole state."""

import asyncio
import copy
import errno
import logging
from collections.abc import Awaitable
from itertools import count

import msgspec

from raftkit_core.errors import StorageCorrupt, StorageError, StorageFull, StorageLocked
from raftkit_core.offline.store import OfflineStore, Progress, ProgressListener, no_progress
from raftkit_core.runtime.snapshots import adopt_levels
from raftkit_core.state_machine.capture import captured
from raftkit_core.state_machine.interface import AppliedState, RaftStateMachine
from raftkit_core.storage.guard import translate_error
from raftkit_core.storage.snapshot_format import SnapshotHeader, encode_snapshot, read_snapshot
from raftkit_core.system.commands import SetFoundWrong
from raftkit_core.system.machine import SystemMachine
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.kv import KV_MACHINE
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.shortage import is_shortage, raise_if_shortage

log = logging.getLogger("raftkit.storage")


class Standing(msgspec.Struct, frozen=True):
    """How far a stopped node has applied its log: the last applied log id, and at that point the membership and the
    record of wrong states."""

    applied: LogId | None
    membership: StoredMembership
    found_wrong: SetFoundWrong = SetFoundWrong()


async def standing_of(store: OfflineStore, machine: RaftStateMachine, context: AdapterContext) -> Standing:
    """Return the position that the node would start from: that of its durable state machine or that of its snapshot,
    whichever is newer."""
    snapshot = await store.snapshots.current()
    found = Standing(None, StoredMembership())
    system = SystemMachine()
    if snapshot is not None:
        system.restore(await _system_section(store))
        found = Standing(snapshot.last_log_id, snapshot.membership, system.found_wrong)
    if machine.durable:
        held = await applied_by(machine, _may_create(context))
        if index_of(held.applied) > index_of(found.applied):
            system.restore_records(held.records)
            found = Standing(held.applied, held.membership, system.found_wrong)
    return found


async def _system_section(store: OfflineStore) -> bytes:
    """The state of the system machine in the current snapshot. Raises: StorageError, StorageCorrupt."""
    source = await store.snapshots.source()
    assert source is not None, "the store has a snapshot"
    try:
        return (await read_snapshot(source.open(0))).system
    finally:
        await source.close()


async def applied_by(
    machine: RaftStateMachine,
    context: AdapterContext,
    *,
    reads_all: bool = False,
    progress: ProgressListener = no_progress,
) -> AppliedState:
    """Open a state machine that keeps its state on disk, and return its last applied log id, its membership and the
    records that raftkit stores in it. ``reads_all`` also finds damage in the rest. Raises: StorageError."""
    try:
        await machine.open(context)
        held = await machine.applied_state()
        if reads_all:
            system = SystemMachine()
            system.restore_records(held.records)
            adopt_levels(machine, system)
            await _read_snapshot(machine, progress)
            if machine.name != KV_MACHINE:  # its digest is the hash of its snapshot
                await _read_rows(machine, progress)
        return held
    except StorageError as error:
        if context.creates and context.read_only and isinstance(error.__cause__, FileNotFoundError):
            return AppliedState()  # a start would create an empty one
        raise
    finally:
        await machine.close()


async def _read_snapshot(machine: RaftStateMachine, progress: ProgressListener) -> None:
    done = 0
    async with captured(machine) as chunks:
        async for chunk in chunks:
            done += len(chunk)
            progress(Progress("state bytes", done, 0))


async def _read_rows(machine: RaftStateMachine, progress: ProgressListener) -> None:
    """A snapshot may copy damaged files without noticing, but a digest reads what is in them. Raises: StorageError."""

    async def count_seconds() -> None:  # a digest does not say how far it is
        for seconds in count(1):
            await asyncio.sleep(1)
            progress(Progress("seconds of reading the rows", seconds, 0))

    counting = asyncio.Task(count_seconds())
    try:
        if isinstance(digest := machine.digest_in_steps(), Awaitable):
            await digest
    except NotImplementedError:  # a machine need not have a digest
        pass
    except Exception as error:
        raise_if_shortage(error)
        if isinstance(error, StorageCorrupt):
            raise
        if _is_refused_write(error) or _is_refused_write(error.__cause__):
            log.warning("the rows of %s are not checked, because its digest needs to write: %s", machine.name, error)
            return
        if _is_transient(error):
            log.warning("the rows of %s are not checked, so try again later: its digest fails: %r", machine.name, error)
            return
        message = f"its rows cannot be read, because its digest fails: {type(error).__name__}: {error}"
        raise StorageCorrupt(message, subject="state machine", verb="read") from error
    finally:
        counting.cancel()
        await asyncio.wait([counting])


def _is_refused_write(error: BaseException | None) -> bool:
    """Whether a store that is open only for reading has refused a write."""
    return getattr(error, "sqlite_errorname", None) == "SQLITE_READONLY" or getattr(error, "errno", None) == errno.EROFS


def _is_transient(error: Exception) -> bool:
    """Whether a lock, a full disk, a timeout or a lost connection is behind ``error``. Any other error may be damage,
    because some drivers have one class for everything."""
    cause: BaseException | None = error
    seen: set[int] = set()  # an error may be its own cause
    while isinstance(cause, Exception) and id(cause) not in seen:
        seen.add(id(cause))
        typed = translate_error(cause, "", subject="state machine", verb="read")
        if isinstance(typed, StorageCorrupt) or typed.is_damage:
            return False
        if isinstance(typed, StorageLocked | StorageFull) or is_shortage(cause):
            return True
        if isinstance(cause, TimeoutError | ConnectionError | BlockingIOError):
            return True
        cause = cause.__cause__
    return False


def _may_create(context: AdapterContext) -> AdapterContext:
    """Return a copy of ``context`` that allows the state machine to create its storage. A node that was restored from a
    backup has only a log and a snapshot, so opening its state machine would fail otherwise."""
    found = copy.copy(context)
    found.creates = True
    return found


async def cover_purged(
    store: OfflineStore,
    machine: RaftStateMachine,
    context: AdapterContext,
    *,
    snapshot_id: str,
    progress: ProgressListener = no_progress,
) -> SnapshotMeta | None:
    """Ensure that the snapshot and the log together contain the whole state.

    With a durable state machine, the log may be purged beyond the newest snapshot. In that case, publish a new snapshot
    of the machine. Returns the current snapshot, or None if there is none and the log was never purged.

    Raises: StorageError if part of the state is missing.
    """
    purged = (await store.log.read_state()).last_purged
    current = await store.snapshots.current()
    if current is not None and index_of(current.last_log_id) >= index_of(purged):
        return current
    if purged is None:
        return None
    if not machine.durable:
        raise StorageError(
            f"the log of {store.location} is purged up to {purged}, and no snapshot covers that",
            subject="snapshot",
            verb="read",
            hint="if the node runs a durable state machine name it, as in --state-machine sqlite-kv:kv.db; else look at"
            " it: raftkit storage verify",
        )
    try:
        await machine.open(_may_create(context))
        held = await machine.applied_state()
        if index_of(held.applied) < purged.index:
            state = "is empty" if held.applied is None else f"ends at {held.applied}"
            raise StorageError(
                f"the log is purged up to {purged}, but the state of {machine.name} {state}",
                subject="state machine",
                verb="read",
                hint="check it: raftkit storage verify",
            )
        return await _publish(store, machine, held, snapshot_id, progress)
    finally:
        await machine.close()


async def _publish(
    store: OfflineStore, machine: RaftStateMachine, held: AppliedState, snapshot_id: str, progress: ProgressListener
) -> SnapshotMeta:
    system = SystemMachine()
    system.restore_records(held.records)
    adopt_levels(machine, system)
    meta = SnapshotMeta(held.applied, held.membership, snapshot_id, system.time_ms)
    header = SnapshotHeader.of(meta, cluster_id=store.identity.cluster_id, machine=machine.name)
    sink = await store.snapshots.sink(snapshot_id)
    try:
        done = 0
        async with captured(machine) as chunks:
            async for piece in encode_snapshot(header, system.encode(), chunks):
                await sink.write(piece)
                done += len(piece)
                progress(Progress("snapshot bytes", done, 0))
        return await sink.publish(meta)
    except BaseException:
        await sink.abort()
        raise
