"""Backup, restore, and migration to another adapter.

While a store is being filled, the field ``retired`` of its identity record is set. No node can then start on the
incomplete store, and repeating the command continues an interrupted copy. Each store also has a random store id, which
the membership records for each node so that replaced data is detected.

- A *restored* store is an older copy, which may miss votes and entries that were acknowledged since. So it gets a new
  store id: as the membership names the old one, a node started on it must first rejoin as a learner (``NeedsRejoin``).
- A *moved* store is the same store at another location and keeps its store id. The source is durably retired before the
  target may be used, so there are never two of them.
"""

import hashlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from raftkit_core.errors import IdentityError, StorageCorrupt, StorageError
from raftkit_core.offline.archive import BackupFile, BackupHeader, BackupWriter
from raftkit_core.offline.store import (
    OfflineStore,
    Progress,
    ProgressListener,
    inspect_target,
    no_progress,
    open_store,
    open_target,
    walk_log,
    write_log,
)
from raftkit_core.storage.interface import LogBatch, LogState, RaftLogStorage, RaftSnapshotStorage
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import index_of, next_index
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.new_files import HashedFile

UNFINISHED = "not finished: "
MOVED = "migrated to "
MOVING = f"{UNFINISHED}the migration from "


class Copied(msgspec.Struct, kw_only=True):
    """Result of a backup, restore or migration. ``sha256`` is that of the backup file."""

    identity: StoreIdentity
    state: LogState
    entries: int
    snapshot: SnapshotMeta | None
    location: str
    file_bytes: int = 0
    sha256: str = ""


# --- backup ---------------------------------------------------------------------------------------------------------


async def back_up(
    store: OfflineStore, path: Path, *, created_ms: int, version: str, progress: ProgressListener = no_progress
) -> Copied:
    """Write ``store`` to a new file at ``path``, then read and check the file.

    Raises: IdentityError for a store whose restore, migration or recovery was interrupted; StorageCorrupt for a damaged
    one; StorageError.
    """
    if store.identity.retired.startswith(UNFINISHED):
        raise IdentityError(f"{store.location} is {store.identity.retired}", hint="finish that first")
    state = await store.log.read_state()
    source = await store.snapshots.source()
    try:
        header = BackupHeader(
            identity=store.identity,
            state=state,
            snapshot=None if source is None else source.meta,
            source=store.location,
            version=version,
            created_ms=created_ms,
        )
        with HashedFile(path) as file:
            writer = BackupWriter(file, header)
            done = 0
            first, last = next_index(state.last_purged), index_of(state.last_log_id)
            async for entries in walk_log(store.log, first, last):
                writer.entries(entries)
                done += len(entries)
                progress(Progress("entries", done, header.entries))
            if source is not None:
                done = 0
                async for chunk in source.open(0):
                    writer.snapshot(chunk)
                    done += len(chunk)
                    progress(Progress("snapshot bytes", done, source.meta.size_bytes))
            writer.end()
            file.finish()
    finally:
        if source is not None:
            await source.close()
    written = BackupFile(path)
    written.check()
    return copied_of(written, store.location)


def copied_of(backup: BackupFile, location: str) -> Copied:
    """Return the :class:`Copied` result that describes a checked backup."""
    header = backup.header
    return Copied(
        identity=header.identity,
        state=header.state,
        entries=header.entries,
        snapshot=header.snapshot,
        location=location,
        file_bytes=backup.size_bytes,
        sha256=backup.sha256,
    )


# --- restore --------------------------------------------------------------------------------------------------------


async def restore(
    backup: BackupFile,
    log: RaftLogStorage,
    snapshots: RaftSnapshotStorage,
    context: AdapterContext,
    *,
    new_store_id: str,
    progress: ProgressListener = no_progress,
) -> Copied:
    """Restore a checked backup to an empty location, with a new store id.

    Raises: IdentityError if there is a store already; StorageError.
    """
    header = backup.header
    async with open_target(log, snapshots, context, _while_restored(backup, new_store_id)) as target:

        async def entries() -> AsyncIterator[list[Entry]]:
            for batch in backup.entries():
                yield batch

        async def snapshot() -> AsyncIterator[bytes]:
            for chunk in backup.snapshot():
                yield chunk

        await fill(target, header.state, entries, header.snapshot, snapshot, progress)
        await finish(target)
        found = copied_of(backup, target.location)
        found.identity = target.identity
        return found


async def check_restore(
    backup: BackupFile, log: RaftLogStorage, snapshots: RaftSnapshotStorage, context: AdapterContext
) -> None:
    """Check the location as :func:`restore` does, and change nothing. Raises: as ``inspect_target``."""
    await inspect_target(log, snapshots, context, _while_restored(backup, ""))


def _while_restored(backup: BackupFile, store_id: str) -> StoreIdentity:
    assert backup.sha256, "a backup is checked before it is restored"
    retired = f"{UNFINISHED}the restore of {backup.sha256[:16]}; run raftkit storage restore again"
    return msgspec.structs.replace(backup.header.identity, store_id=store_id, retired=retired)


async def fill(
    target: OfflineStore,
    state: LogState,
    entries: Callable[[], AsyncIterator[list[Entry]]],
    snapshot: SnapshotMeta | None,
    chunks: Callable[[], AsyncIterator[bytes]],
    progress: ProgressListener,
) -> None:
    """Copy a log and a snapshot into ``target``, or continue an interrupted copy. The snapshot is copied first, because
    a purged log is useless without it. The vote, the last purged log id and the missing entries follow, and the commit
    index is written last."""
    if snapshot is not None and await target.snapshots.current() != snapshot:
        sink = await target.snapshots.sink(snapshot.snapshot_id)
        try:
            done = 0
            async for chunk in chunks():
                await sink.write(chunk)
                done += len(chunk)
                progress(Progress("snapshot bytes", done, snapshot.size_bytes))
            await sink.publish(snapshot)
        except BaseException:
            await sink.abort()
            raise
    held = await target.log.read_state()
    if (held.vote, held.last_purged) != (state.vote, state.last_purged):
        truncate = None
        if held.last_purged != state.last_purged and index_of(held.last_log_id) > index_of(held.committed):
            truncate = max(next_index(held.last_purged), next_index(held.committed))
        await write_log(target.log, LogBatch(vote=state.vote, truncate_since=truncate, purge_upto=state.last_purged))
    first = next_index(state.last_purged)
    total = index_of(state.last_log_id) + 1 - first
    have = index_of((await target.log.read_state()).last_log_id)
    if have > index_of(state.last_log_id):
        have = index_of(state.last_log_id)
        await write_log(target.log, LogBatch(truncate_since=have + 1))
    async for batch in entries():
        same = await _count_same(target.log, batch, have)
        if same < len(batch) and batch[same].index <= have:
            have = batch[same].index - 1
            await write_log(target.log, LogBatch(truncate_since=have + 1))
        new = [entry for entry in batch if entry.index > have]
        if new:
            await write_log(target.log, LogBatch(entries=new))
            have = new[-1].index
        progress(Progress("entries", have + 1 - first, total))
    if state.committed is not None:
        await write_log(target.log, LogBatch(committed=state.committed))
    written = await target.log.read_state()
    if msgspec.structs.replace(written, committed=state.committed) != state:  # the commit index may lag (L10)
        raise StorageError(f"{target.location} has {written} after the copy, not {state}", subject="log")


async def _count_same(log: RaftLogStorage, batch: list[Entry], have: int) -> int:
    """Count the entries at the start of ``batch`` that ``log`` already contains unchanged, up to the index ``have``.
    Entries may differ if the source's node has run since a copy was interrupted."""
    count = 0
    first, last = batch[0].index, min(batch[-1].index, have)
    async for held in walk_log(log, first, last):
        for entry in held:
            if entry != batch[count]:
                return count
            count += 1
    return count


async def finish(target: OfflineStore) -> None:
    """Mark the store as complete, so that a node may start on it."""
    await target.save_identity(msgspec.structs.replace(target.identity, retired=""))


# --- migrate --------------------------------------------------------------------------------------------------------


class StoreLocation(msgspec.Struct, frozen=True):
    """Where a store is: its adapters and their context. ``url`` is for messages and has no passwords."""

    log: RaftLogStorage
    snapshots: RaftSnapshotStorage
    context: AdapterContext
    url: str


async def migrate(
    source: StoreLocation, target: StoreLocation, *, copy_snapshots: bool, progress: ProgressListener = no_progress
) -> Copied:
    """Move a node's log and snapshots from ``source`` to ``target``, then retire the source: mark it so that no node
    can start on it. ``copy_snapshots`` is False if both sides keep snapshots in the same place.

    A crash before the source is retired leaves the source unchanged. After a later crash, repeat the same call to
    finish the target. Until then the target is marked as unfinished.

    Raises: IdentityError if the source is retired for another reason, or the target has another store; StorageError.
    """
    async with open_store(source.log, source.snapshots, source.context) as old:
        identity = _while_moved(old.identity, old.location, source.url, target.url)
        async with open_target(
            target.log,
            target.snapshots,
            target.context,
            identity,
            shares_snapshots=not copy_snapshots,
            is_begun=bool(old.identity.retired),
        ) as new:
            moved = f"{MOVED}{target.url} at {new.location}"
            if old.identity.retired not in ("", moved):
                raise _not_again(old.identity, old.location)
            _check_same_store(old.identity, new.identity, new.location)
            state = await old.log.read_state()
            first, last = next_index(state.last_purged), index_of(state.last_log_id)
            held = await old.snapshots.source() if copy_snapshots else None
            try:
                meta = None if held is None else held.meta

                async def chunks() -> AsyncIterator[bytes]:
                    assert held is not None, "called only if there is a snapshot"
                    async for chunk in held.open(0):
                        yield chunk

                await fill(new, state, lambda: walk_log(old.log, first, last), meta, chunks, progress)
            finally:
                if held is not None:
                    await held.close()
            digests = [await log_sha256(side.log, first, last) for side in (old, new)]
            if digests[0] != digests[1]:
                raise StorageCorrupt(
                    f"{new.location} has other entries than {old.location}", subject="log", verb="read"
                )
            if not old.identity.retired:
                await old.save_identity(msgspec.structs.replace(old.identity, retired=moved))
            await finish(new)
            snapshot = await new.snapshots.current()
            return Copied(
                identity=new.identity, state=state, entries=last + 1 - first, snapshot=snapshot, location=new.location
            )


async def check_migration(old: StoreIdentity, source_url: str, target: StoreLocation, *, copy_snapshots: bool) -> None:
    """Check as :func:`migrate` does that the store ``old`` may move to ``target``, and change nothing.

    Raises: as ``inspect_target``.
    """
    found = await inspect_target(
        target.log,
        target.snapshots,
        target.context,
        _while_moved(old, source_url, source_url, target.url),
        shares_snapshots=not copy_snapshots,
        is_begun=bool(old.retired),
    )
    if found is not None:
        _check_same_store(old, found, target.url)


def _while_moved(old: StoreIdentity, location: str, source_url: str, target_url: str) -> StoreIdentity:
    """The identity of the unfinished target. Raises: IdentityError if ``old`` is retired for another reason."""
    if old.retired and not old.retired.startswith(f"{MOVED}{target_url} at "):
        raise _not_again(old, location)
    return msgspec.structs.replace(old, retired=f"{MOVING}{source_url}; run raftkit storage migrate again")


def _check_same_store(old: StoreIdentity, new: StoreIdentity, location: str) -> None:
    if new.store_id != old.store_id:
        raise IdentityError(
            f"{location} contains an unfinished copy of store {new.store_id}, this is {old.store_id}",
            hint="name a location without a store",
        )


def _not_again(old: StoreIdentity, location: str) -> IdentityError:
    return IdentityError(f"{location} is retired: {old.retired}", hint="take the store that is in use")


async def log_sha256(log: RaftLogStorage, first: int, last: int) -> str:
    """Return the SHA-256 over all entries in order, the same digest as in
    :class:`~raftkit_core.offline.verify.StoreReport`."""
    digest = hashlib.sha256()
    async for entries in walk_log(log, first, last):
        for entry in entries:
            digest.update(msgspec.msgpack.encode(entry))
    return digest.hexdigest()
