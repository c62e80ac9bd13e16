"""A log storage in one file: the whole store is rewritten at every write, then put in place of the old one.

Small on purpose, and slow once the log has grown; but it keeps every clause of ``RaftLogStorage``, which the
conformance kit proves.
"""

import hashlib
from pathlib import Path

import msgspec

from raftkit_core import hookimpl
from raftkit_core.errors import StorageError
from raftkit_core.storage.guard import StoreGuard, damage_error
from raftkit_core.storage.identity import check_store_identity
from raftkit_core.storage.interface import LogBatch, LogState, RaftLogStorage, StorageInfo
from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.log_id import LogId
from raftkit_core.types.vote import Vote
from raftkit_core.util.durable_files import make_durable_folder, write_durably


class Store(msgspec.Struct):
    """Everything the file holds."""

    identity: StoreIdentity | None = None
    vote: Vote | None = None
    committed: LogId | None = None
    purged: LogId | None = None
    entries: list[Entry] = []


class OneFileStorage(RaftLogStorage):
    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = StoreLock(path)
        self._guard = StoreGuard(path, subject="log")
        self._store = Store()
        self._is_open = False

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        if not context.creates and not self.path.exists():  # L12
            raise StorageError(f"{self.path} does not exist", verb="open", reason="no_store")
        try:
            with self._guard.translating("open"):
                make_durable_folder(self.path.parent)
                self._lock.acquire(context.node_id)  # L1
                self._store = self._load() if self.path.exists() else Store()
            check_store_identity(self._store.identity, context, str(self.path))
        except BaseException:
            await self.close()
            raise
        self._is_open = True
        return self._store.identity

    def _load(self) -> Store:
        data = self.path.read_bytes()
        if hashlib.sha256(data[32:]).digest() != data[:32]:  # L9: damage is found, never read as an empty store
            raise damage_error(self.path, subject="log", verb="open", what="its checksum does not match")
        return msgspec.msgpack.decode(data[32:], type=Store)

    async def save_identity(self, identity: StoreIdentity) -> None:
        self._commit(msgspec.structs.replace(self._store, identity=identity))

    def write(self, batch: LogBatch) -> None:
        """Durable when it returns, so nothing is left to await: L2, and L6 by the way."""
        store = self._store
        entries, purged = store.entries, store.purged
        first = entries[0].index if entries else 0
        if batch.truncate_since is not None:
            entries = entries[: max(0, batch.truncate_since - first)]
        if batch.purge_upto is not None and (purged is None or batch.purge_upto.index > purged.index):
            entries = [entry for entry in entries if entry.index > batch.purge_upto.index]  # L5
            purged = batch.purge_upto
        last = entries[-1].log_id if entries else purged
        expected = 0 if last is None else last.index + 1
        for position, entry in enumerate(batch.entries):
            if entry.index != expected + position:  # L4: refused before anything is written
                raise StorageError(f"entry {entry.log_id} would leave a hole: {expected + position} is next")
        entries = [*entries, *batch.entries]
        end = entries[-1].index if entries else expected - 1
        known = [at for at in (batch.committed, store.committed) if at is not None and at.index <= end]
        self._commit(
            Store(
                identity=store.identity,
                vote=batch.vote or store.vote,
                committed=known[0] if known else None,  # L10: may lag, never ahead
                purged=purged,
                entries=entries,
            )
        )

    def _commit(self, store: Store) -> None:
        """The one place that writes. L3: the file is replaced in one step."""
        self._check_open()
        data = msgspec.msgpack.encode(store)
        with self._guard.writing():  # L7
            write_durably(self.path, hashlib.sha256(data).digest() + data)
        self._store = store

    def _check_open(self) -> None:
        if not self._is_open:
            raise StorageError(f"{self.path} is not open")

    async def read_state(self) -> LogState:
        self._check_open()
        store = self._store
        last = store.entries[-1].log_id if store.entries else store.purged
        return LogState(store.vote, store.committed, store.purged, last)

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        self._check_open()
        entries = self._store.entries
        offset = start - entries[0].index if entries else -1
        if not 0 <= offset < len(entries):
            raise StorageError(f"there is no entry {start}", subject="log", verb="read")
        found: list[Entry] = []
        size_bytes = 0
        for entry in entries[offset : offset + stop - start]:
            size_bytes += len(entry.payload)
            if found and size_bytes > max_bytes:
                break
            found.append(entry)
        return found

    async def info(self) -> StorageInfo:
        size_bytes = self.path.stat().st_size if self.path.exists() else 0
        return StorageInfo("onefile", str(self.path), size_bytes, "every write is synced before it returns")

    async def close(self) -> None:
        self._is_open = False
        self._lock.release()


@hookimpl
def raftkit_register_storage(registry):  # type: ignore[no-untyped-def]
    """``onefile:n1.log`` is a file in the node's folder."""
    registry.add("onefile", lambda url, context: OneFileStorage(url.file_path(context.data_dir)))
