"""Contracts of log and snapshot storage, as numbered clauses. The conformance kit tests them on every adapter."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar

import msgspec

from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry, payload_bytes
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource
from raftkit_core.types.space import UsesDisk
from raftkit_core.types.vote import Vote


class LogBatch(msgspec.Struct, frozen=True, gc=False):
    """One durable write. Each field is optional. A storage writes the batch atomically, or writes its fields in exactly
    this order and makes each one durable before the next: ``vote``, ``truncate_since`` (remove that index and all
    after), ``purge_upto`` (remove the entries up to that log id, and save it as the last purged one), ``entries``,
    ``committed``."""

    vote: Vote | None = None
    truncate_since: int | None = None
    purge_upto: LogId | None = None
    entries: Sequence[Entry] = ()
    committed: LogId | None = None

    @property
    def is_empty(self) -> bool:
        return (
            self.vote is None
            and self.truncate_since is None
            and self.purge_upto is None
            and not self.entries
            and self.committed is None
        )


class LogState(msgspec.Struct, frozen=True):
    """The saved vote (term and candidate), the last committed log id and the bounds of a log. ``last_log_id`` equals
    ``last_purged`` when no entry is left."""

    vote: Vote | None = None
    committed: LogId | None = None
    last_purged: LogId | None = None
    last_log_id: LogId | None = None


class StorageInfo(msgspec.Struct, frozen=True):
    """Description of a store for people: adapter, location, size, and what "durable" means there.

    ``dropped`` describes an incomplete last write that ``open`` has found and left out of the log.
    """

    adapter: str
    location: str
    size_bytes: int
    durability: str
    details: dict[str, str] = {}
    dropped: str = ""


class RaftLogStorage(UsesDisk, ABC):
    """Durable storage for one node's log, its vote (the current term and the node voted for) and its identity (a record
    of which node and cluster the data belongs to). The stored data is called the store, and an instance of this class
    is a handle on it.

    The runtime calls one method at a time, except ``read``, ``info``, ``overhead_bytes``, ``check_files`` and
    ``rewrite_files``, which may overlap anything.

    - **L1** ``open`` takes an exclusive lock before it reads or repairs anything. The lock ends with ``close`` or with
      its process. A second opener, in any process, changes nothing and is refused at once with ``StorageLocked``, whose
      message names the holder's node. A store of another node, group or format is refused with ``IdentityError`` and a
      hint, and left untouched. Any other failure is a ``StorageError``.
    - **L2** Returning means durable: the value read back after a kill or power loss equals the last one returned, in
      every field. Terms and indexes need 64 bits. The identity is stored as one encoded value, because later releases
      add fields to it.
    - **L3** ``write`` is atomic, or works in the order of :class:`LogBatch`, each part durable before the next. After a
      crash during a write, the store opens and accepts writes.
    - **L4** ``entries[0].index`` is the last index plus one, after truncate and purge; no holes, ever. A batch that
      would make a hole is refused with ``StorageError`` before anything is written.
    - **L5** A purge beyond the last entry leaves an empty log whose last log id is the purged one. A purge or
      truncation never moves the last purged log id back. The space of purged entries is freed or used again.
    - **L6** A cancelled caller leaves no partial write: the write is done completely or not at all.
    - **L7** A failed ``write`` or ``save_identity`` raises ``StorageError`` and is never retried. It leaves the handle
      unusable: every later write raises ``StorageError`` too. A compaction that fails a write counts as a failed write.
      One exception is optional, for a server that lacks confirmed data: after damage with the reason ``data_missing``,
      the node waits until ``info`` returns, which says that all of it is back. It then repeats the failed call, which
      must take effect once.
    - **L8** ``read`` returns a non-empty prefix of the entries in ``[start, stop)``, in order, at least one whole entry
      however small ``max_bytes``, and no further ones above ``max_bytes`` of payload; purged or absent indexes at
      ``start`` are a ``StorageError``.
    - **L9** Damage, a missing entry included, is found when read (a checksum per entry) and is a ``StorageCorrupt``,
      never an absent entry, never a default vote.
    - **L10** ``committed`` may lag and may be lost; it is never ahead of the durable log.
    - **L11** ``close`` is idempotent, even before ``open``. It waits for a write in progress, releases the lock of this
      handle only, and ends every thread, file and connection. A closed handle raises ``StorageError``. If the event
      loop was closed during a write, ``close`` works in another one.
    - **L12** If ``context.creates`` is False, ``open`` creates no store: where there is none, it returns None or raises
      ``StorageError`` with the reason ``no_store``. An existing store opens as usual.
    - **L13** What ``open`` finds is durable when it returns, unless ``context.read_only`` is set. A killed process may
      have left a write or the name of a file unsynced, and the node acknowledges whatever it finds.
    - **L14** ``local_files``, ``check_files`` and ``rewrite_files`` are optional. Every listed file exists. If the
      check passes and all entries can be read, the next ``open`` finds the same store. After a rewrite, an earlier
      file is needed only for its entries. A crash during a rewrite loses nothing. A file that stays open for writing is
      passed to ``StoreLock.watch_files``, so that the node notices a copy in its place.
    """

    takes_columns: ClassVar[bool] = False
    """Whether ``write`` accepts an :class:`Entries` object, which keeps many entries in columns. That is faster than a
    list, but other code shares the object, so the storage must not change it. If False, ``LogBatch.entries`` is a list
    that belongs to the storage."""
    exact_payload_bytes: ClassVar[bool] = False
    """Whether :meth:`payload_bytes` never estimates. If False, a node with ``history_bytes`` reads its history at each
    start to measure it."""

    @abstractmethod
    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        """Lock the store and return its identity, the record of which node and cluster it belongs to. Returns None for
        a new store; the caller then saves an identity.

        If there is no store, a read-only ``open`` should return None, or raise a StorageError that says "there is no
        store of ID at …". With other words, a dry run can only warn about its target.

        Raises: StorageLocked, IdentityError, StorageCorrupt, StorageError.
        """

    @abstractmethod
    async def save_identity(self, identity: StoreIdentity) -> None:
        """Make ``identity`` durable."""

    @abstractmethod
    async def close(self) -> None:
        """Release the lock, and end all threads and connections. Idempotent."""

    async def erase_remote_data(self, context: AdapterContext, *, dry_run: bool) -> str | None:
        """Delete what the store keeps on a server, even if it is damaged, and return its location. Returns None if
        there is nothing. ``raftkit storage erase`` calls this instead of ``open``; ``context.data_dir`` may not exist.

        Raises: StorageLocked while a node uses the data; IdentityError if it is another node's; StorageError.
        """
        return None

    @abstractmethod
    async def info(self) -> StorageInfo:
        """Return the store's location, size and settings. Must return quickly."""

    @abstractmethod
    async def read_state(self) -> LogState:
        """Return the vote, the last committed log id and the bounds of the log, as they were last made durable."""

    @abstractmethod
    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        """Entries from index ``start`` up to ``stop`` (exclusive), cut after about ``max_bytes`` of payload."""

    async def payload_bytes(self, start: int, stop: int) -> int:
        """Payload bytes of the entries from ``start`` up to ``stop`` (exclusive); an estimate may be larger.

        Called when a node starts. The default reads the entries; override it if the store knows the sizes.
        """
        size_bytes = 0
        while start < stop:
            entries = await self.read(start, stop, 1024 * 1024)
            size_bytes += payload_bytes(entries)
            start += len(entries)
        return size_bytes

    def overhead_bytes(self, start: int) -> int:
        """Estimate, without IO, how much more of the disk than their payloads the entries from ``start`` on take.

        The snapshot policy counts these bytes too, if the storage has a ``local_folder``.
        """
        return 0

    async def check_files(self, pause: Callable[[], Awaitable[None]]) -> bool:
        """Verify all that the next ``open`` would read, and return True. The default returns False. Work in steps of
        about a millisecond, and await ``pause()`` between them. The node verifies the entries itself, with ``read``.

        Raises: StorageCorrupt, which leaves the handle usable; StorageError.
        """
        return False

    async def rewrite_files(self) -> bool:
        """Replace all that the next ``open`` would read by what the handle has in memory, and return True. The default
        returns False. Entries need not be copied: the node purges the damaged ones afterwards. Later writes must not
        depend on a file that was damaged or deleted, and a crash must lose nothing that was readable.

        Raises: StorageError.
        """
        return False

    @abstractmethod
    def write(self, batch: LogBatch) -> Awaitable[None] | None:
        """Make ``batch`` durable. Returns None if that is already done, else an awaitable."""


class SmallMethodsLogStorage(RaftLogStorage):
    """A base class for simple adapters: ``write`` calls one small method for each field of a :class:`LogBatch`, in the
    order given there.

    Each method must have made its change durable when it returns.
    """

    async def write(self, batch: LogBatch) -> None:
        if batch.vote is not None:
            await self.save_vote(batch.vote)
        if batch.truncate_since is not None:
            await self.truncate(batch.truncate_since)
        if batch.purge_upto is not None:
            await self.purge(batch.purge_upto)
        if batch.entries:
            await self.append(batch.entries)
        if batch.committed is not None:
            await self.save_committed(batch.committed)

    @abstractmethod
    async def save_vote(self, vote: Vote) -> None: ...

    @abstractmethod
    async def truncate(self, since: int) -> None:
        """Remove the entry at index ``since`` and all later entries."""

    @abstractmethod
    async def purge(self, upto: LogId) -> None:
        """Remember ``upto`` as purged, then remove everything up to it."""

    @abstractmethod
    async def append(self, entries: Sequence[Entry]) -> None: ...

    @abstractmethod
    async def save_committed(self, committed: LogId) -> None: ...


class SnapshotSink(ABC):
    """A writer for one new snapshot. At the end the snapshot is published (made the current one) or aborted."""

    offset: int
    """Number of bytes already written: a resumed transfer continues there."""

    @abstractmethod
    async def write(self, chunk: bytes) -> None: ...

    @abstractmethod
    async def publish(self, meta: SnapshotMeta) -> SnapshotMeta:
        """Check the bytes, then make them durable and the node's current snapshot in one atomic step. Returns the
        snapshot's metadata, including size and digest.

        Raises: StorageCorrupt if size, digest or structure do not match ``meta``.
        """

    @abstractmethod
    async def abort(self, *, keep: bool = False) -> None:
        """Stop writing. With ``keep``, the bytes written so far are kept, so that a later sink with the same snapshot
        id can resume."""


class RaftSnapshotStorage(UsesDisk, ABC):
    """Storage for the snapshots of one node. To publish a snapshot means to make a completely written one the node's
    current snapshot.

    - **N1** Publishing is atomic: after a crash the old or the new snapshot is current, never none or half of one.
    - **N2** Publishing is monotonic: a snapshot older than the current one is dropped, and the current one returned.
    - **N3** A transfer resumes by snapshot id and offset; bytes are checked as a whole before they are published.
    - **N4** A damaged snapshot is found when opened and is a ``StorageCorrupt``. If ``context.needs_snapshot`` is
      False, ``open`` may leave that to ``source``, or delete the damaged snapshot.
    - **N5** The snapshot that ``open`` finds is durable when it returns, unless ``context.read_only`` is set. A killed
      process may have left it unsynced, and the node purges the log that it covers.
    - **N6** ``delete_obsolete`` is optional. It deletes no other snapshot than the given one, and ends no reader.
    """

    @abstractmethod
    async def open(self, context: AdapterContext) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    async def current(self) -> SnapshotMeta | None:
        """Return the metadata of the current snapshot, or None if there is no snapshot."""

    @abstractmethod
    async def source(self) -> SnapshotSource | None:
        """Return a reader of the current snapshot, or None if there is no snapshot. The reader works until it is
        closed."""

    @abstractmethod
    async def sink(self, snapshot_id: str, *, resume: bool = False) -> SnapshotSink:
        """Return a writer for a new snapshot. With ``resume``, it continues after the bytes that an aborted writer of
        the same ``snapshot_id`` has kept."""

    @abstractmethod
    async def size_bytes(self) -> int: ...

    async def delete_obsolete(self, meta: SnapshotMeta) -> None:
        """Delete the current snapshot if it has the id of ``meta``. A node with a durable state machine calls this once
        it cannot use the snapshot, and again while ``current`` returns it. The default keeps it.

        Raises: StorageError.
        """

    async def free_bytes(self) -> int | None:
        """Free space for snapshots; None if unknown."""
        return None

    async def check_files(self, pause: Callable[[], Awaitable[None]]) -> bool:
        """Verify the current snapshot in steps, as :meth:`RaftLogStorage.check_files` does, and return True. The
        default returns False, and the node then reads it through :meth:`source`.

        Raises: StorageCorrupt, StorageError.
        """
        return False


__all__ = [
    "LogBatch",
    "LogState",
    "RaftLogStorage",
    "RaftSnapshotStorage",
    "SmallMethodsLogStorage",
    "SnapshotSink",
    "StorageInfo",
]
