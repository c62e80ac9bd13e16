"""A durable state machine on RocksDB, whose snapshot is a checkpoint. It needs ``pip install rocksdict``.

    PYTHONPATH=docs/examples raftkit local up --state-machine import:rocks_machine:Rocks

The database is ``rocks/db-N`` with the highest N. A restore prepares the next one, and switches by renaming it.
"""

import os
import secrets
import shutil
from contextlib import aclosing, contextmanager
from pathlib import Path
from weakref import WeakSet

from msgspec import Struct, msgpack
from rocksdict import AccessType, Checkpoint, Options, Rdict, WriteBatch

from raftkit_core.errors import CommandRejected, StorageError
from raftkit_core.state_machine.interface import AppliedState, MsgspecCodec, RaftStateMachine
from raftkit_core.storage.checkpoints import FolderSnapshot, restore_folder
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import StoreGuard, damage_error
from raftkit_core.storage.identity import StoreOwner
from raftkit_core.storage.lock import StoreLock
from raftkit_core.storage.rows import RowSnapshot
from raftkit_core.types.log_id import LogId
from raftkit_core.types.membership import StoredMembership
from raftkit_core.util.digest import digest_of
from raftkit_core.util.durable_files import make_durable_folder, sync_folder

DATA, RECORD, OWNER, APPLIED, MEMBERSHIP = b"d", b"r", b"owner", b"applied", b"membership"  # two prefixes, three keys


class Put(Struct, frozen=True, tag="put"):
    key: str
    value: bytes


class Get(Struct, frozen=True, tag="get"):
    key: str


def connect(path, *, creates=False, read_only=False):
    options = Options(raw_mode=True)  # keys and values are bytes, and nothing is pickled
    options.create_if_missing(creates)
    return Rdict(str(path), options, access_type=AccessType.read_only() if read_only else AccessType.read_write())


def rows(cursor, prefix):
    cursor.seek(prefix)
    while cursor.valid() and cursor.key().startswith(prefix):
        yield cursor.key()[1:], cursor.value()
        cursor.next()
    cursor.status()  # without this, a damaged table looks like the end of the rows, as it does with Rdict.items()


def commit(db, changes):
    batch = WriteBatch(raw_mode=True)
    for key, value in changes.items():
        batch.delete(key) if value is None else batch.put(key, value)
    db.write(batch)
    db.flush_wal(True)


def position(applied, membership, records):
    changes = {RECORD + key: value for key, value in records} | {APPLIED: msgpack.encode(applied)}
    return changes if membership is None else changes | {MEMBERSHIP: msgpack.encode(membership)}


class Guard(StoreGuard):
    """rocksdict raises a plain ``Exception`` for every error."""

    @contextmanager
    def translating(self, verb):
        with super().translating(verb):
            try:
                yield
            except Exception as error:
                if type(error) is not Exception:
                    raise
                if str(error).startswith("Corruption"):
                    raise damage_error(self.location, subject=self.subject, verb=verb, what=str(error)) from error
                raise OSError(str(error)) from error


class Rocks(RaftStateMachine):
    name, durable, codec, query_type = "rocks/1", True, MsgspecCodec(Put, int), Get

    def __init__(self, context):
        self.folder = (context.data_dir or Path()) / "rocks"
        self.lock, self.guard = StoreLock(self.folder), Guard(self.folder, subject="state machine")
        self.db, self.readers = None, WeakSet()

    def local_folder(self):
        return self.folder

    def local_files(self):
        return [] if self.db is None else [Path(self.db.path()) / "CURRENT"]

    async def open(self, context):
        try:
            with self.guard.translating("open"):
                await in_thread(self.load, context)
        except BaseException:
            await self.close()
            raise

    def load(self, context):
        self.owner, self.read_only = StoreOwner.of(context, self.name), context.read_only
        if not context.creates and self.newest() is None:
            raise StorageError(f"{self.folder} has no database", verb="open", reason="no_store")
        make_durable_folder(self.folder)
        self.lock.acquire(context.node_id)
        path = self.newest() or self.adopt(self.scratch(), AppliedState(), creates=True)
        self.db = connect(path, read_only=self.read_only)
        msgpack.decode(self.db.get(OWNER, b""), type=StoreOwner).check(context, self.name, str(self.folder))
        if not self.read_only:  # remove what a crash has left
            for left in {*self.folder.glob("db-*"), *self.folder.glob("scratch-*")} - {path}:
                shutil.rmtree(left)

    def newest(self):
        return max(self.folder.glob("db-*"), default=None)

    def scratch(self):
        return self.folder / f"scratch-{secrets.token_hex(8)}"

    def adopt(self, path, state, *, creates=False):
        """Replace the sender's owner, position and records at ``path``. Only then make it the newest database."""
        with connect(path, creates=creates) as db:
            records = {key: None for key, _ in rows(db.iter(), RECORD)} | state.records
            commit(db, position(state.applied, state.membership, records.items()) | {OWNER: msgpack.encode(self.owner)})
        number = int(newest.name[3:]) + 1 if (newest := self.newest()) else 1
        path = path.rename(self.folder / f"db-{number:09}")
        sync_folder(self.folder)
        return path

    async def close(self):
        db, self.db = self.db, None
        for reader in list(self.readers):
            await reader.aclose()
        try:
            with self.guard.translating("close"):
                if db is not None and not self.read_only:
                    await in_thread(db.close)
        finally:
            self.lock.release()

    def opened(self):
        if self.db is None:
            raise StorageError(f"{self.folder} is not open")
        return self.db

    async def applied_state(self):
        with self.guard.translating("read"):
            applied = msgpack.decode(self.opened()[APPLIED], type=LogId | None)
            membership = msgpack.decode(self.opened()[MEMBERSHIP], type=StoredMembership)
            return AppliedState(applied, membership, await in_thread(dict, rows(self.opened().iter(), RECORD)))

    async def apply(self, batch):
        changes, results = {}, []
        for entry in batch.entries:
            if entry.command.key:
                changes[DATA + entry.command.key.encode()] = entry.command.value
            results.append(entry.log_id.index if entry.command.key else CommandRejected("the key is empty"))
        changes |= position(batch.last_log_id, batch.membership, batch.seal(results))
        with self.guard.writing():
            await in_thread(commit, self.opened(), changes)
        return results

    def query(self, query):
        with self.guard.translating("read"):
            return self.opened().get(DATA + query.key.encode())

    def data_rows(self):
        """The rows of this moment, however late they are read."""
        self.readers.add(reader := RowSnapshot(rows(self.opened().iter(), DATA), self.guard))
        return reader

    def digest(self):
        return digest_of(self.data_rows())  # equal databases have different files

    async def snapshot(self):
        path = self.scratch()
        self.readers.add(files := FolderSnapshot(path, self.guard))
        with self.guard.translating("read"):
            await in_thread(self.checkpoint, path)
        return self.if_intact(self.data_rows(), files)

    def checkpoint(self, path):
        if self.read_only:  # its checkpoint would lack the unflushed writes, but its files do not change
            shutil.copytree(self.opened().path(), path, copy_function=os.link)
        else:
            self.opened().flush()  # the slow part: unlike create_checkpoint, it lets other threads run
            Checkpoint(self.opened()).create_checkpoint(str(path))

    async def if_intact(self, data_rows, files):
        """A checkpoint would copy a damaged table to other nodes and into backups, so read the rows first."""
        async with aclosing(files):
            await digest_of(data_rows)
            async for chunk in files:
                yield chunk

    async def restore(self, meta, chunks):
        await self.restore_all(meta, chunks, {})

    async def restore_all(self, meta, chunks, records):
        old, path = self.opened(), self.scratch()
        await restore_folder(chunks, path, self.guard)
        await in_thread(self.switch, path, meta, records)
        with self.guard.translating("write"):  # no query uses the old database any more
            old_path = old.path()
            await in_thread(old.close)
            await in_thread(shutil.rmtree, old_path)

    def switch(self, path, meta, records):
        with self.guard.writing():
            self.db = connect(self.adopt(path, AppliedState(meta.last_log_id, meta.membership, dict(records))))

    async def measure_state_bytes(self):
        sizes = ("rocksdb.live-sst-files-size", "rocksdb.cur-size-all-mem-tables")
        return sum(map(self.opened().property_int_value, sizes))
