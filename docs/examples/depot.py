"""A durable state machine that counts items. It replaces one file at every batch,
which is slow, but shows every method. ``test_depot.py`` runs the conformance kit.

    PYTHONPATH=docs/examples raftkit local up --state-machine import:depot:Depot
"""

from pathlib import Path

import msgspec

from raftkit_core.errors import CommandRejected, StorageError
from raftkit_core.state_machine.interface import AppliedState, MsgspecCodec, RaftStateMachine
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.identity import StoreOwner
from raftkit_core.storage.lock import StoreLock
from raftkit_core.storage.rows import RowSnapshot, decode_rows
from raftkit_core.util.digest import digest_of
from raftkit_core.util.durable_files import make_durable_folder, write_durably


class Add(msgspec.Struct, frozen=True, tag="add"):
    item: str
    count: int


class Count(msgspec.Struct, frozen=True, tag="count"):
    item: str


class Stored(msgspec.Struct, frozen=True):
    owner: StoreOwner
    position: AppliedState = AppliedState()
    counts: dict[str, int] = {}


class Depot(RaftStateMachine):
    name = "depot/1"
    durable = True
    codec = MsgspecCodec(Add, int)  # the type of the commands, which may be a union, and that of the results
    query_type = Count

    def __init__(self, context):
        self.path = (context.data_dir or Path()) / "depot.bin"
        self.lock = StoreLock(self.path)
        self.guard = StoreGuard(self.path, subject="state machine")
        self.stored = None

    async def open(self, context):
        try:
            with self.guard.translating("open"):
                await in_thread(self.load, context)
        except BaseException:
            await self.close()
            raise

    def load(self, context):
        if not context.creates and not self.path.exists():
            raise StorageError(f"{self.path} does not exist", verb="open", reason="no_store")
        make_durable_folder(self.path.parent)
        self.lock.acquire(context.node_id)
        if self.path.exists():
            self.stored = msgspec.msgpack.decode(self.path.read_bytes(), type=Stored)
            self.stored.owner.check(context, self.name, str(self.path))
        else:
            self.commit(Stored(StoreOwner.of(context, self.name)))

    async def close(self):
        self.stored = None
        self.lock.release()

    def current(self):
        if self.stored is None:
            raise StorageError(f"{self.path} is not open")
        return self.stored

    def commit(self, stored):
        with self.guard.writing():
            write_durably(self.path, msgspec.msgpack.encode(stored))
        self.stored = stored

    async def applied_state(self):
        return self.current().position

    async def apply(self, batch):
        old = self.current()
        counts, results = dict(old.counts), []
        for entry in batch.entries:
            item = entry.command.item
            count = counts.get(item, 0) + entry.command.count
            if 0 <= count < 2**63:
                counts[item] = count
                results.append(count)
            else:
                results.append(CommandRejected(f"there cannot be {count} of {item}"))
        records = old.position.records | dict(batch.seal(results))
        records = {key: value for key, value in records.items() if value is not None}
        membership = batch.membership or old.position.membership
        position = AppliedState(batch.last_log_id, membership, records)
        await in_thread(self.commit, Stored(old.owner, position, counts))
        return results

    def query(self, query):
        return self.current().counts.get(query.item, 0)

    def snapshot(self):
        return RowSnapshot(sorted(self.current().counts.items()), self.guard)

    def digest(self):
        return digest_of(self.snapshot())

    async def restore(self, meta, chunks):
        await self.restore_all(meta, chunks, {})

    async def restore_all(self, meta, chunks, records):
        counts = {item: count async for rows in decode_rows(chunks, tuple[str, int]) for item, count in rows}
        position = AppliedState(meta.last_log_id, meta.membership, dict(records))
        await in_thread(self.commit, Stored(self.current().owner, position, counts))
