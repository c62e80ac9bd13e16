"""Storage in memory, for tests, simulations and demonstrations.

A :class:`MemoryDisk` outlives the storages opened on it, so a node can be stopped and restarted within a process. A
node that loses its ``MemoryDisk`` loses its vote, so it must not restart under its old node id.
"""

import hashlib
from collections.abc import AsyncIterator, Callable, MutableSequence, Sequence

import msgspec

from raftkit_core.errors import StorageCorrupt, StorageError, StorageLocked
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.identity import check_store_identity
from raftkit_core.storage.interface import (
    LogBatch,
    LogState,
    RaftLogStorage,
    RaftSnapshotStorage,
    SnapshotSink,
    StorageInfo,
)
from raftkit_core.storage.snapshot_format import SnapshotDecoder, check_fits, check_snapshot_id
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entries, Entry, indexes_of, payload_bytes
from raftkit_core.types.entry_log import EntryLog
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId, index_of, log_id_lt, next_index
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource
from raftkit_core.types.vote import Vote

PIECE_BYTES = 1024 * 1024
PIECE_ENTRIES = 1024
LARGE_SNAPSHOT_BYTES = PIECE_BYTES
"""Snapshots above this size are checked in a thread."""


class MemoryDisk:
    """The contents of a node's log and snapshot store, and who has them open."""

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.holder: str | None = None
        """Description of who has the log open; None if it is closed."""
        self.opened_by: MemoryLogStorage | None = None
        self.fail_writes: StorageError | None = None
        """Raised by the next write, which then writes nothing, to test disk failures."""
        self.identity: StoreIdentity | None = None
        self.vote: Vote | None = None
        self.committed: LogId | None = None
        self.last_purged: LogId | None = None
        self.entries: MutableSequence[Entry] = EntryLog()
        self.log_bytes = 0
        self.snapshot: tuple[SnapshotMeta, bytes | bytearray] | None = None
        self.kept: tuple[str, bytes] | None = None
        """An interrupted snapshot transfer: snapshot id, and the bytes so far. At most one."""

    def crash(self) -> None:
        """Simulate a killed process: the contents stay, the lock is released, and the log storage that had the disk
        open can no longer use it."""
        self.holder = None
        self.opened_by = None

    @property
    def location(self) -> str:
        return f"memory:{self.name}"

    @property
    def last_log_id(self) -> LogId | None:
        return self.entries[-1].log_id if self.entries else self.last_purged


class MemoryLogStorage(RaftLogStorage):
    """A log on a :class:`MemoryDisk`. Writes finish at once."""

    takes_columns = True

    def __init__(self, disk: MemoryDisk | None = None) -> None:
        self.disk = MemoryDisk() if disk is None else disk
        self._failure: StorageError | None = None

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        if self.disk.holder is not None:
            raise StorageLocked(
                f"{self.disk.location} is held by {self.disk.holder}",
                subject="store",
                verb="open",
                hint="stop that node first, or give this one a disk of its own",
            )
        check_store_identity(self.disk.identity, context, self.disk.location)
        self.disk.holder = f"node {context.node_id} in this process"
        self.disk.opened_by = self
        return self.disk.identity

    async def save_identity(self, identity: StoreIdentity) -> None:
        self._check_writable("identity")
        self.disk.identity = identity

    async def close(self) -> None:
        if self.disk.opened_by is self:
            self.disk.holder = None
            self.disk.opened_by = None

    async def info(self) -> StorageInfo:
        return StorageInfo(
            adapter="memory",
            location=self.disk.location,
            size_bytes=self.disk.log_bytes,
            durability="none: everything is lost with the process",
            details={"entries": str(len(self.disk.entries))},
        )

    async def read_state(self) -> LogState:
        self._check_open("read")
        disk = self.disk
        return LogState(disk.vote, disk.committed, disk.last_purged, disk.last_log_id)

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        self._check_open("read")
        entries = self.disk.entries
        first = next_index(self.disk.last_purged)
        if not first <= start < first + len(entries) or stop <= start:
            raise StorageError(
                f"read of log [{start}, {stop}), it holds [{first}, {first + len(entries)})", subject="log", verb="read"
            )
        found: list[Entry] = []
        size = 0
        for at in range(start - first, min(stop - first, len(entries)), PIECE_ENTRIES):
            for entry in entries[at : min(at + PIECE_ENTRIES, stop - first)]:
                size += len(entry.payload)
                if found and size > max_bytes:
                    return found
                found.append(entry)
        return found

    def write(self, batch: LogBatch) -> None:
        """See :meth:`RaftLogStorage.write`. Checks the whole batch before changing anything, so it is atomic."""
        disk = self.disk
        if disk.opened_by is not self or self._failure is not None or disk.fail_writes is not None:
            self._check_writable("log")
        self._check_batch(batch)
        if batch.vote is not None:
            disk.vote = batch.vote
        if batch.truncate_since is not None:
            self._truncate(batch.truncate_since)
        if batch.purge_upto is not None:
            self._purge(batch.purge_upto)
        disk.entries.extend(batch.entries)
        disk.log_bytes += payload_bytes(batch.entries)
        if batch.committed is not None:
            disk.committed = batch.committed

    def _check_batch(self, batch: LogBatch) -> None:
        """Check that the batch leaves no hole in the log (L4) and keeps ``committed`` within it (L10)."""
        disk = self.disk
        held = disk.entries
        entries = batch.entries
        committed = batch.committed
        last = held.last_index() if type(held) is EntryLog else held[-1].index if held else -1
        if last < 0:
            last = index_of(disk.last_purged)
        if batch.truncate_since is not None:
            last = max(min(last, batch.truncate_since - 1), index_of(disk.last_purged))
        if batch.purge_upto is not None and batch.purge_upto.index > last:
            last = batch.purge_upto.index
        if type(entries) is Entries and entries.first.index == last + 1:
            last += len(entries.payloads)  # an `Entries` object is always consecutive, so it needs no check
        elif entries:
            last = _end_of(entries, last + 1)
        if committed is not None and committed.index > last:
            raise StorageError(f"committed {committed} is ahead of the log, which ends at {last}", subject="log")

    def _truncate(self, since: int) -> None:
        disk = self.disk
        keep = max(since - next_index(disk.last_purged), 0)
        disk.log_bytes -= payload_bytes(disk.entries[keep:])
        del disk.entries[keep:]
        if index_of(disk.committed) > index_of(disk.last_log_id):
            disk.committed = disk.last_log_id

    def _purge(self, upto: LogId) -> None:
        disk = self.disk
        if upto.index <= index_of(disk.last_purged):
            return
        count = upto.index - next_index(disk.last_purged) + 1
        disk.log_bytes -= payload_bytes(disk.entries[:count])
        del disk.entries[:count]
        disk.last_purged = upto

    def _check_open(self, verb: str) -> None:
        if self.disk.opened_by is not self:
            raise StorageError(f"{self.disk.location} is not open", verb=verb)

    def _check_writable(self, subject: str) -> None:
        self._check_open("write")
        if self._failure is not None:
            raise StorageError(f"an earlier write failed: {self._failure}", subject=subject) from self._failure
        if self.disk.fail_writes is not None:
            self._failure, self.disk.fail_writes = self.disk.fail_writes, None
            raise self._failure


def available_memory() -> int | None:
    """Free memory of this computer; None if unknown (only Linux reports it)."""
    try:
        with open("/proc/meminfo", "rb") as lines:
            return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(b"MemAvailable:"))
    except OSError, ValueError, IndexError, StopIteration:
        return None


class MemorySnapshotStorage(RaftSnapshotStorage):
    """The published snapshot of a node on a :class:`MemoryDisk`. ``free`` is a function that returns the free space in
    bytes, such as :func:`available_memory`."""

    def __init__(self, disk: MemoryDisk | None = None, free: Callable[[], int | None] = lambda: None) -> None:
        self.disk = MemoryDisk() if disk is None else disk
        self._free = free

    async def open(self, context: AdapterContext) -> None:
        if self.disk.snapshot is not None:
            await _check(*self.disk.snapshot)

    async def close(self) -> None:
        return

    async def current(self) -> SnapshotMeta | None:
        return None if self.disk.snapshot is None else self.disk.snapshot[0]

    async def source(self) -> SnapshotSource | None:
        published = self.disk.snapshot
        if published is None:
            return None
        await _check(*published)
        return _MemorySource(*published)

    async def sink(self, snapshot_id: str, *, resume: bool = False) -> SnapshotSink:
        check_snapshot_id(snapshot_id)
        data = b""
        if resume and self.disk.kept is not None and self.disk.kept[0] == snapshot_id:
            data = self.disk.kept[1]
            self.disk.kept = None
        return _MemorySink(self.disk, snapshot_id, data)

    async def delete_obsolete(self, meta: SnapshotMeta) -> None:
        if self.disk.snapshot is not None and self.disk.snapshot[0].snapshot_id == meta.snapshot_id:
            self._delete_current()

    def _delete_current(self) -> None:
        self.disk.snapshot = None

    async def size_bytes(self) -> int:
        published = 0 if self.disk.snapshot is None else len(self.disk.snapshot[1])
        return published + (0 if self.disk.kept is None else len(self.disk.kept[1]))

    async def free_bytes(self) -> int | None:
        return self._free()


class _MemorySource(SnapshotSource):
    def __init__(self, meta: SnapshotMeta, data: bytes | bytearray) -> None:
        self.meta = meta
        self._data = data

    async def open(self, offset: int = 0, chunk_bytes: int = 1024 * 1024) -> AsyncIterator[bytes]:
        for start in range(offset, len(self._data), chunk_bytes):
            yield bytes(memoryview(self._data)[start : start + chunk_bytes])

    async def close(self) -> None:
        self._data = b""


class _MemorySink(SnapshotSink):
    def __init__(self, disk: MemoryDisk, snapshot_id: str, data: bytes) -> None:
        self._disk = disk
        self._snapshot_id = snapshot_id
        self._data = bytearray(data)
        self._is_done = False

    @property
    def offset(self) -> int:  # type: ignore[override]
        return len(self._data)

    async def write(self, chunk: bytes) -> None:
        self._check_not_done("write")
        self._data += chunk

    async def publish(self, meta: SnapshotMeta) -> SnapshotMeta:
        self._check_not_done("publish")
        self._is_done = True
        data = self._data  # not copied: a copy of 1 GB would block the event loop for half a second
        if meta.snapshot_id != self._snapshot_id:
            raise StorageCorrupt(
                f"snapshot {self._snapshot_id} was published as {meta.snapshot_id}", subject="snapshot", verb="publish"
            )
        published = await _check(meta, data)
        current = self._disk.snapshot
        if current is not None and log_id_lt(published.last_log_id, current[0].last_log_id):
            return current[0]
        self._disk.snapshot = (published, data)
        self._disk.kept = None
        return published

    async def abort(self, *, keep: bool = False) -> None:
        if not self._is_done and keep:
            self._disk.kept = (self._snapshot_id, bytes(self._data))
        self._is_done = True

    def _check_not_done(self, verb: str) -> None:
        if self._is_done:
            raise StorageError(f"snapshot {self._snapshot_id} is already finished", subject="snapshot", verb=verb)


def _end_of(entries: Sequence[Entry], first: int) -> int:
    """Return the last index of ``entries``. Raises: StorageError unless they are consecutive from ``first`` on."""
    last = first + len(entries) - 1
    indexes = list(indexes_of(entries))
    if indexes != list(range(first, last + 1)):
        raise StorageError(
            f"append of entries {indexes[0]}..{indexes[-1]} after index {first - 1} would make a hole", subject="log"
        )
    return last


async def _check(meta: SnapshotMeta, data: bytes | bytearray) -> SnapshotMeta:
    """Verify the snapshot ``data`` with :func:`_check_container`. A large snapshot is verified in a thread, so that the
    event loop is not blocked."""
    if len(data) <= LARGE_SNAPSHOT_BYTES:
        return _check_container(meta, data)
    return await in_thread(_check_container, meta, data)


def _check_container(meta: SnapshotMeta, data: bytes | bytearray) -> SnapshotMeta:
    """Return ``meta`` with the size and digest of ``data``. Raises: StorageCorrupt if ``data`` does not match
    ``meta``."""
    decoder = SnapshotDecoder()
    digest = hashlib.sha256()
    with memoryview(data) as view:
        for start in range(0, len(data), PIECE_BYTES):
            piece = view[start : start + PIECE_BYTES]
            digest.update(piece)
            decoder.feed(piece)
    header = decoder.finish()
    found = header.meta(size_bytes=len(data), sha256=digest.hexdigest())
    check_fits(meta, found)
    return msgspec.structs.replace(meta, size_bytes=found.size_bytes, sha256=found.sha256)
