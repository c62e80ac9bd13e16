"""Opens the store of a stopped node (its log, snapshots and identity record), with an exclusive lock."""

import copy
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import msgspec

from raftkit_core.errors import IdentityError, StorageError, reason_of, rejoin_hint
from raftkit_core.storage.interface import LogBatch, RaftLogStorage, RaftSnapshotStorage
from raftkit_core.storage.read_back import CheckedHandle
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.storage.segments.markers import check_no_database, moving_within
from raftkit_core.system.commands import SetFoundWrong
from raftkit_core.system.machine import command_in
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import MEMBERSHIP, Entry, decode_membership
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.membership import StoredMembership

STORE_READ_BYTES = 1024 * 1024


class Progress(msgspec.Struct, frozen=True):
    """Progress of a long operation: ``done`` of ``total`` in units of ``what`` (``entries``, ``snapshot bytes``)."""

    what: str
    done: int
    total: int


ProgressListener = Callable[[Progress], None]


def no_progress(_: Progress) -> None:
    """A listener that ignores progress."""


class OfflineStore:
    """The open log and snapshot storage of a stopped node, with the identity record that says whose data they are."""

    def __init__(
        self, identity: StoreIdentity, handle: CheckedHandle, snapshots: RaftSnapshotStorage, location: str
    ) -> None:
        self.identity = identity
        self._handle = handle
        self.snapshots = snapshots
        self.location = location

    @property
    def log(self) -> RaftLogStorage:
        """The open log storage. It may be another object after :meth:`save_identity`."""
        return self._handle.storage

    async def save_identity(self, identity: StoreIdentity) -> None:
        """Raises: PluginError if the storage does not keep all of it; the identity is then unchanged."""
        await self._handle.save(identity, self.identity)
        self.identity = identity


def no_store(context: AdapterContext, location: str) -> StorageError:
    return StorageError(
        f"there is no store of {context.node_id} at {location}",
        subject="store",
        verb="open",
        hint="give the storage, the data folder and the id with which the node runs",
    )


@asynccontextmanager
async def open_store(
    log: RaftLogStorage, snapshots: RaftSnapshotStorage, context: AdapterContext, *, adds_snapshot: bool = False
) -> AsyncIterator[OfflineStore]:
    """Open an existing store. With ``adds_snapshot``, its snapshots are writable even if ``context`` is read-only.

    Raises: StorageLocked while a node runs on it; StorageError if there is none; IdentityError, StorageCorrupt.
    """
    async with AsyncExitStack() as stack:
        handle = CheckedHandle(log, context)
        stack.push_async_callback(handle.close)
        identity = await log.open(context)
        location = (await log.info()).location
        if identity is None:
            raise no_store(context, location)
        stack.push_async_callback(snapshots.close)
        if adds_snapshot:
            context = copy.copy(context)
            context.read_only = False
        await snapshots.open(context)
        yield OfflineStore(identity, handle, snapshots, location)


@asynccontextmanager
async def open_target(
    log: RaftLogStorage,
    snapshots: RaftSnapshotStorage,
    context: AdapterContext,
    identity: StoreIdentity,
    *,
    shares_snapshots: bool = False,
    is_begun: bool = False,
) -> AsyncIterator[OfflineStore]:
    """Create the store that a copy will fill, or reopen it to continue an interrupted copy. Nothing is overwritten.

    ``identity.retired`` must be a text that describes the unfinished copy. It keeps nodes from starting on the store
    until :func:`~raftkit_core.offline.move.finish`. An existing store is reopened only if it has the same text.

    ``is_begun`` means that an earlier attempt has already filled the target. A missing store is then not created again:
    a node may have used the first copy since, so a second one could be outdated.

    Raises: IdentityError if the location contains another store, an old snapshot (unless ``shares_snapshots`` is set),
    or no store although ``is_begun`` is set.
    """
    assert identity.retired, "no node may start on an unfinished store"
    context = copy.copy(context)
    context.receives_copy = True
    async with AsyncExitStack() as stack:
        handle = CheckedHandle(log, context)
        stack.push_async_callback(handle.close)
        with moving_within(context.data_dir if shares_snapshots else None):
            found = await log.open(context)
        location = (await log.info()).location
        _check_found(found, identity, location, is_begun=is_begun)
        stack.push_async_callback(snapshots.close)
        await snapshots.open(context)
        if found is None:
            if not shares_snapshots:
                await _check_no_snapshot(snapshots, context, location)
            await handle.save(identity, identity)
        yield OfflineStore(identity if found is None else found, handle, snapshots, location)


async def inspect_target(
    log: RaftLogStorage,
    snapshots: RaftSnapshotStorage,
    context: AdapterContext,
    identity: StoreIdentity,
    *,
    shares_snapshots: bool = False,
    is_begun: bool = False,
) -> StoreIdentity | None:
    """Make the checks of :func:`open_target` with a read-only ``context``. Returns the identity of the unfinished store
    that is there, if any.

    Raises: as ``open_target``; StorageError also for an empty location, if a plugin gives no reason for that.
    """
    assert context.read_only, "a dry run changes nothing"
    context = copy.copy(context)
    context.receives_copy = True
    found = None
    try:
        found = await log.open(context)
        location = (await log.info()).location
    except (StorageError, IdentityError) as error:
        reason = reason_of(error)
        # A migration within a folder replaces the placeholder.
        if reason != "no_store" and not (reason == "placeholder" and shares_snapshots):
            raise
        location = "the target"
    finally:
        await log.close()
    _check_found(found, identity, location, is_begun=is_begun)
    if found is None:
        _check_can_create(log, context, shares_snapshots=shares_snapshots)
        if not shares_snapshots:
            try:
                await snapshots.open(context)
                await _check_no_snapshot(snapshots, context, location)
            finally:
                await snapshots.close()
    return found


def _check_found(found: StoreIdentity | None, wanted: StoreIdentity, location: str, *, is_begun: bool) -> None:
    if found is not None and is_begun and (found.store_id, found.retired) == (wanted.store_id, ""):
        raise IdentityError(
            f"the move to {location} is finished: nothing is left to do",
            hint=f"start {wanted.node_id} on it: see --storage and --data-dir",
        )
    if found is not None and found.retired != wanted.retired:
        raise IdentityError(
            f"{location} already has the store {found.store_id} of node {found.node_id}: nothing is overwritten",
            hint="move that store away, or name an empty one: another --data-dir, or for Redis another ?prefix=",
        )
    if found is None and is_begun:
        raise IdentityError(
            f"there is no unfinished store at {location}; the data moved there may have been used since, so the"
            " old copy is not used again",
            hint=rejoin_hint(wanted.node_id),
        )


async def _check_no_snapshot(snapshots: RaftSnapshotStorage, context: AdapterContext, location: str) -> None:
    if (left := await snapshots.current()) is not None:
        raise IdentityError(
            f"there is no store at {location}, but a snapshot of an earlier one, up to {left.last_log_id}:"
            " it would be mistaken for a snapshot of this one",
            hint=f"name an empty folder, or move the snapshots of {context.node_id} away",
        )


def _check_can_create(log: RaftLogStorage, context: AdapterContext, *, shares_snapshots: bool) -> None:
    """Check what only the creation of a store would notice."""
    if isinstance(log, SegmentLogStorage) and context.data_dir is not None and not shares_snapshots:
        check_no_database(context.data_dir)
    folders = [context.data_dir]
    with suppress(Exception):  # a plugin need not know its folder before it has been opened
        folders.append(log.local_folder())
    for folder in filter(None, folders):
        nearest = next(each for each in (folder, *folder.parents) if os.path.exists(each))
        if not nearest.is_dir() or not os.access(nearest, os.W_OK | os.X_OK):
            raise StorageError(
                f"no store can be created in {folder}: {nearest} is not a folder that this user may write",
                subject="store",
                verb="open",
                hint="name another location, or run this as the node's user",
            )


async def walk_log(log: RaftLogStorage, first: int, last: int) -> AsyncIterator[list[Entry]]:
    """The entries ``first`` to ``last``, in batches. Raises: StorageError, StorageCorrupt."""
    while first <= last:
        entries = await log.read(first, last + 1, STORE_READ_BYTES)
        if not entries or entries[0].index != first:
            raise StorageError(f"entry {first} is missing from the log", subject="log", verb="read")
        yield entries
        first = entries[-1].index + 1


async def write_log(log: RaftLogStorage, batch: LogBatch) -> None:
    """Write ``batch`` durably."""
    result = log.write(batch)
    if result is not None:
        await result


class LogEnd(msgspec.Struct, frozen=True):
    """The last two memberships in a log, the timestamp that the leader gave the log's last entry, and the last record
    of wrong states."""

    memberships: tuple[StoredMembership, ...]
    time_ms: int
    found_wrong: SetFoundWrong | None = None


async def read_log_end(log: RaftLogStorage, first: int, last: LogId | None) -> LogEnd:
    """Return the :class:`LogEnd` of a log. Reads the whole log, because a membership entry may be at any index."""
    found: tuple[StoredMembership, ...] = ()
    time_ms = 0
    wrong = None
    async for entries in walk_log(log, first, index_of(last)):
        time_ms = entries[-1].time_ms
        for entry in entries:
            if entry.kind == MEMBERSHIP:
                found = (*found[-1:], StoredMembership(entry.log_id, decode_membership(entry.payload)))
            elif (command := command_in(entry.payload, SetFoundWrong)) is not None:
                wrong = command
    return LogEnd(found, time_ms, wrong)
