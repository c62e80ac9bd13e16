"""Reads a running node's snapshot and log, to find damage. Each function awaits ``pause()`` between two steps."""

from collections.abc import AsyncIterator, Awaitable, Callable

from raftkit_core.errors import StorageError
from raftkit_core.runtime.views import LogView
from raftkit_core.storage.guard import damage_error, is_unreadable
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.storage.snapshot_format import SnapshotDecoder
from raftkit_core.types.log_id import index_of

Pause = Callable[[], Awaitable[None]]

CHECK_ENTRIES = 512
CHECK_BYTES = 64 * 1024


async def check_snapshot(core: LogView, snapshots: RaftSnapshotStorage, pause: Pause) -> None:
    """Raises: StorageError."""
    if core.engine.state.snapshot is None or await snapshots.check_files(pause):
        return
    source = await snapshots.source()
    if source is None:
        if not core.engine.state.has_usable_snapshot:  # the node has just deleted it
            return
        raise damage_error(type(snapshots).__name__, subject="snapshot", verb="read", what="it is missing")
    try:
        decoder = SnapshotDecoder()
        async for chunk in source.open(0, CHECK_BYTES):
            decoder.feed(chunk)
            await pause()
        decoder.finish()
    finally:
        await source.close()


async def check_log(core: LogView, pause: Pause) -> bool:
    """Return whether the storage could also check what its next ``open`` reads. Raises: StorageError."""
    is_complete = await core.writer.storage.check_files(pause)
    async for _, error in unreadable_entries(core, pause):
        raise error
    return is_complete


async def unreadable_entries(core: LogView, pause: Pause) -> AsyncIterator[tuple[int, StorageError]]:
    """Read the applied entries. For each range that cannot be read, yield its last index and the error. Later entries
    are left out, because they may be truncated meanwhile.

    Raises: StorageError if a read fails for another reason than damage.
    """
    writer = core.writer
    end = index_of(core.engine.state.applied) + 1
    start = 0
    while (start := max(start, writer.first_index)) < (stop := min(start + CHECK_ENTRIES, end)):
        try:
            stop = start + len(await writer.read_from_storage(start, stop, CHECK_BYTES))
        except StorageError as error:
            if start < writer.first_index:  # they were purged meanwhile
                continue
            if not is_unreadable(error):
                raise
            yield stop - 1, error
        start = stop
        await pause()
