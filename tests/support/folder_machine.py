"""A durable state machine with a folder of its own, whose snapshot is a checkpoint: the files as they are."""

import asyncio
import shutil
import zlib
from itertools import count

import msgspec

from raftkit_core.errors import StorageError
from raftkit_core.state_machine.interface import AppliedState, MsgspecCodec, RaftStateMachine
from raftkit_core.storage.checkpoints import FolderSnapshot, restore_folder
from raftkit_core.storage.guard import StoreGuard, damage_error
from raftkit_core.storage.lock import StoreLock

URL = "import:folder_machine:Notes"
_numbers = count()


class Notes(RaftStateMachine):
    """Each note is a file in ``tables``. Like RocksDB, it creates no database among the files of an old one."""

    name, durable, codec, query_type = "notes/1", True, MsgspecCodec(str, int), int

    def __init__(self, context):
        self.folder = self.place(context)
        self.current, self.tables = self.folder / "CURRENT", self.folder / "tables"
        self.lock, self.guard = StoreLock(self.folder), StoreGuard(self.folder, subject="state machine")

    def place(self, context):
        return context.data_dir / "notes"

    def local_folder(self):
        return self.folder

    def local_files(self):
        return [self.current]

    async def open(self, context):
        if not self.current.exists():
            if not context.creates or self.tables.exists():
                raise StorageError(f"{self.folder} has no whole database", verb="open")
            self.tables.mkdir(parents=True)
            self.commit(AppliedState())
        self.lock.acquire(context.node_id)

    async def close(self):
        self.lock.release()

    def commit(self, state):
        self.current.write_bytes(msgspec.msgpack.encode(state))

    async def applied_state(self):
        return msgspec.msgpack.decode(self.current.read_bytes(), type=AppliedState)

    async def apply(self, batch):
        old, results = await self.applied_state(), [0] * len(batch.entries)
        for entry in batch.entries:
            (self.tables / str(zlib.crc32(entry.command.encode()))).write_text(entry.command)
        records = {key: value for key, value in (old.records | dict(batch.seal(results))).items() if value is not None}
        self.commit(AppliedState(batch.last_log_id, batch.membership or old.membership, records))
        return results

    def query(self, query):
        notes = {path.name: path.read_text() for path in self.tables.iterdir()}
        if any(str(zlib.crc32(note.encode())) != name for name, note in notes.items()):
            raise damage_error(self.tables, subject="state machine", verb="read", what="a wrong checksum")
        return sorted(notes.values())

    async def digest(self):
        return repr(self.query(0)).encode().hex()

    async def snapshot(self):
        await asyncio.sleep(0)
        return FolderSnapshot(shutil.copytree(self.tables, self.folder / f"copy-{next(_numbers)}"), self.guard)

    async def restore(self, meta, chunks):
        await self.restore_all(meta, chunks, {})

    async def restore_all(self, meta, chunks, records):
        await restore_folder(chunks, new := self.folder / f"copy-{next(_numbers)}", self.guard)
        shutil.rmtree(self.tables)
        new.rename(self.tables)
        self.commit(AppliedState(meta.last_log_id, meta.membership, dict(records)))


class Outside(Notes):
    def place(self, context):
        return context.data_dir.parent / f"disk-{context.node_id}" / "notes"
