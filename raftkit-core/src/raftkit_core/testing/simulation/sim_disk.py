"""A disk with faults: unsynced writes are lost in a crash; writes are late, partial, fail, or are damaged.

A log write is a list of parts: the vote, a truncation, a purge, each entry, and the commit index, in the order of
:class:`~raftkit_core.storage.interface.LogBatch`. After a crash any prefix of an unfinished write may be durable; if
the disk is ``atomic``, all or nothing is. An observer checks every durable change.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any

import msgspec

from raftkit_core.errors import StorageCorrupt, StorageError, StorageFull
from raftkit_core.storage.interface import LogBatch, LogState, SnapshotSink
from raftkit_core.storage.memory import (
    MemoryDisk,
    MemoryLogStorage,
    MemorySnapshotStorage,
    _check_container,
    _MemorySink,
)
from raftkit_core.testing.simulation.latency import Latency, range_of
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import MEMBERSHIP, Entry, decode_membership
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, log_id_lt, next_index
from raftkit_core.types.membership import Membership
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.types.vote import ZERO_VOTE, Vote
from raftkit_core.util.tasks import shielded

Part = tuple[str, Any]
_SUFFIX = ".copy"


def copy_of(node_id: NodeId) -> str:
    """The name of the process that runs on a copy of the disk of ``node_id``."""
    return node_id + _SUFFIX


def member_of(process: str) -> NodeId:
    """Return the node id that ``process`` runs as. A process on a copy of a node's disk has that node's id."""
    return process.removesuffix(_SUFFIX)


class DiskObserver:
    """A disk calls these methods just before each durable change. In this base class they do nothing."""

    def disk_vote(self, disk: SimDisk, vote: Vote) -> None: ...
    def disk_truncate(self, disk: SimDisk, since: int) -> None: ...
    def disk_purge(self, disk: SimDisk, upto: LogId) -> None: ...
    def disk_append(self, disk: SimDisk, entry: Entry) -> None: ...
    def disk_committed(self, disk: SimDisk, committed: LogId) -> None: ...
    def disk_identity(self, disk: SimDisk, identity: StoreIdentity) -> None: ...
    def disk_snapshot(self, disk: SimDisk, meta: SnapshotMeta) -> None: ...
    def disk_overlap(self, disk: SimDisk) -> None: ...


class Pending:
    """An unfinished write."""

    __slots__ = ("atomic", "error", "future", "parts")

    def __init__(self, parts: list[Part], future: asyncio.Future[None], *, atomic: bool) -> None:
        self.parts = parts
        self.future = future
        self.atomic = atomic
        self.error: StorageError | None = None


class SimDisk(MemoryDisk):
    """The disk of one process. Its attributes switch faults on and off at any time. Random choices use ``random``."""

    def __init__(
        self, node_id: NodeId = "", random: Random | None = None, observer: DiskObserver | None = None
    ) -> None:
        super().__init__(node_id)
        # Use a plain list, because the safety checks read single entries by position.
        self.entries = []
        self.node_id = node_id
        self.random = Random(0) if random is None else random
        self.observer: DiskObserver = DiskObserver() if observer is None else observer
        self.at_once: float | None = None
        """Fraction of writes that are durable when ``write`` returns. By default none with a ``latency``, else all."""
        self.latency: Latency = (0.0, 0.0)
        """The seconds that the other writes take: a number, or a minimum and a maximum."""
        self.atomic = False
        """If true, a crash keeps all or nothing of a write, as a database with transactions does."""
        self.hung = False
        """No write finishes while this is true."""
        self.full = False
        """While this is true, every write fails with ``StorageFull``."""
        self.failing = 0.0
        """Fraction of writes that fail with an I/O error. Any prefix of a failed write may be durable."""
        self.rotten: dict[int | str, None] = {}
        """Records with a wrong checksum, which cannot be read: entries by index, other records by name."""
        self.failed: StorageError | None = None
        """The first error of a write since the log was opened. A snapshot that the node builds does not count."""
        self._built: SnapshotMeta | None = None
        self.failed_at = 0.0
        """Time of the error in ``failed``. The node learns of the error later."""
        self.memberships: list[tuple[LogId | None, Membership]] = []
        """Membership entries in the log, in order."""
        self.machine: Any = None
        """The data of a durable state machine."""
        self.unsynced_machines: list[Any] = []
        """That data after each later batch that is not synced yet. A crash keeps one of these, or none."""
        self.machine_opened_by: object | None = None
        self.in_flight: list[Pending] = []
        self.sinks: list[SimSink] = []
        self.life = 0
        """Number of crashes so far. Storage objects that were opened before the latest crash cannot write any more."""
        self.lost_parts = 0
        """Number of single changes (an entry, a vote, and so on) that were lost in crashes or failed writes."""

    @property
    def rotten_vote(self) -> bool:
        """Whether the checksum of the vote is wrong."""
        return "vote" in self.rotten

    @rotten_vote.setter
    def rotten_vote(self, value: bool) -> None:
        if value:
            self.rotten["vote"] = None
        else:
            self.rotten.pop("vote", None)

    @property
    def held_vote(self) -> Vote:
        return ZERO_VOTE if self.vote is None else self.vote

    @property
    def is_retired(self) -> bool:
        """Whether this disk's data is marked as rejected by the cluster for good, so that no node may start on it."""
        return self.identity is not None and bool(self.identity.retired)

    @property
    def snapshot_last(self) -> LogId | None:
        return None if self.snapshot is None else self.snapshot[0].last_log_id

    def forget_snapshot(self) -> None:
        """The snapshot is gone, and the node needs none. The safety checks still need its membership."""
        assert self.snapshot is not None, "there was one"
        stored = self.snapshot[0].membership
        at = index_of(stored.log_id)
        if at <= index_of(self.last_purged):
            later = [each for each in self.memberships if index_of(each[0]) > at]
            self.memberships = [(stored.log_id, stored.membership), *later]
        self.snapshot = None
        self.rotten.pop("snapshot", None)

    def entry_at(self, index: int) -> Entry | None:
        position = index - next_index(self.last_purged)
        return self.entries[position] if 0 <= position < len(self.entries) else None

    def holds(self, log_id: LogId) -> bool:
        """Whether the entry ``log_id`` is in the log on this disk, or is covered by its snapshot or was purged."""
        if self.snapshot_last == log_id:
            return True  # a restarted node uses the snapshot even if its log disagrees
        entry = self.entry_at(log_id.index)
        if entry is not None:
            return entry.log_id == log_id
        return log_id.index <= max(index_of(self.last_purged), index_of(self.snapshot_last))

    # --- writing ----------------------------------------------------------------------------------------------------

    def begin(self, parts: list[Part], life: int) -> asyncio.Future[None] | None:
        """Start a write. Returns None if it is durable already. Raises: StorageError."""
        if life != self.life:
            raise StorageError(f"the power of {self.node_id} is gone")
        if self.fail_writes is not None:
            refused, self.fail_writes = self.fail_writes, None
            self._fails(refused, parts)
            raise refused
        error = self._draw_error()
        low, high = range_of(self.latency)
        at_once = float(not high) if self.at_once is None else self.at_once
        if not self.hung and self.random.random() < at_once:
            if error is None:
                self._apply(parts)
                return None
            self._tear(Pending(parts, asyncio.get_running_loop().create_future(), atomic=self.atomic), error)
            raise error
        loop = asyncio.get_running_loop()
        pending = Pending(parts, loop.create_future(), atomic=self.atomic)
        pending.error = error
        self.in_flight.append(pending)
        loop.call_later(self.random.uniform(low, high), self._due, pending)
        return pending.future

    def _draw_error(self) -> StorageError | None:
        if self.full:
            return StorageFull(f"the disk of {self.node_id} is full", subject="log", verb="write")
        if self.failing and self.random.random() < self.failing:
            return StorageError(f"I/O error on the disk of {self.node_id}", subject="log", verb="write")
        return None

    def _due(self, pending: Pending) -> None:
        if pending not in self.in_flight:
            return  # a crash has already ended this write
        if self.hung:
            asyncio.get_running_loop().call_later(0.05, self._due, pending)
            return
        self.in_flight.remove(pending)
        if pending.error is not None:
            self._tear(pending, pending.error)
        else:
            self._apply(pending.parts)
        if pending.future.done():
            return
        if pending.error is not None:
            pending.future.set_exception(pending.error)
            pending.future.exception()  # mark the exception as retrieved; the caller may be cancelled
        else:
            pending.future.set_result(None)

    def _tear(self, pending: Pending, error: StorageError | None) -> None:
        """End a write early: only a random prefix of its changes becomes durable, or all or none if it is atomic."""
        if error is not None:
            self._fails(error, pending.parts)
        count = len(pending.parts)
        kept = self.random.choice((0, count)) if pending.atomic else self.random.randint(0, count)
        self.lost_parts += count - kept
        self._apply(pending.parts[:kept])

    def _fails(self, error: StorageError, parts: list[Part]) -> None:
        is_build = any(kind == "snapshot" and value[0] is self._built for kind, value in parts)
        if self.failed is None and not is_build:
            self.failed = error
            self.failed_at = asyncio.get_running_loop().time()

    def _apply(self, parts: Sequence[Part]) -> None:
        """Make the changes of a write (vote, entries, and so on) durable, one by one."""
        for kind, value in parts:
            if kind != "snapshot":
                self.rotten.pop(kind, None)  # rewriting a record repairs its checksum
            match kind:
                case "entry":
                    self.observer.disk_append(self, value)
                    self.entries.append(value)
                    self.log_bytes += len(value.payload)
                    if value.kind == MEMBERSHIP:
                        # Ignore invalid memberships: the conformance tests for storages write arbitrary bytes.
                        with suppress(msgspec.DecodeError):
                            self.memberships.append((value.log_id, decode_membership(value.payload)))
                case "vote":
                    self.observer.disk_vote(self, value)
                    self.vote = value
                case "truncate":
                    self._truncate(value)
                case "purge":
                    self._purge(value)
                case "committed":
                    self.observer.disk_committed(self, value)
                    self.committed = value
                case "identity":
                    self.observer.disk_identity(self, value)
                    self.identity = value
                case "snapshot":
                    meta, _ = value
                    if self.snapshot is None or not log_id_lt(meta.last_log_id, self.snapshot_last):
                        self.observer.disk_snapshot(self, meta)
                        self.snapshot = value
                        self.kept = None
                        self.rotten.pop("snapshot", None)
                case "machine":
                    self.machine = value
                    self.unsynced_machines.clear()
                case "synced machine" if value in self.unsynced_machines:
                    self.machine = value
                    del self.unsynced_machines[: self.unsynced_machines.index(value) + 1]

    def _truncate(self, since: int) -> None:
        self.observer.disk_truncate(self, since)
        keep = max(since - next_index(self.last_purged), 0)
        self.log_bytes -= sum(len(entry.payload) for entry in self.entries[keep:])
        del self.entries[keep:]
        self._mend_entries(lambda index: index < since)
        while self.memberships and index_of(self.memberships[-1][0]) >= since:
            self.memberships.pop()
        if index_of(self.committed) > index_of(self.last_log_id):
            self.committed = self.last_log_id

    def _purge(self, upto: LogId) -> None:
        if upto.index <= index_of(self.last_purged):
            return
        self.observer.disk_purge(self, upto)
        count = upto.index - next_index(self.last_purged) + 1
        self.log_bytes -= sum(len(entry.payload) for entry in self.entries[:count])
        del self.entries[:count]
        self._mend_entries(lambda index: index > upto.index)
        self.last_purged = upto

    def _mend_entries(self, is_left: Callable[[int], bool]) -> None:
        """After a truncation or purge, keep in ``rotten`` only those entries for whose index ``is_left`` is true."""
        self.rotten = {each: None for each in self.rotten if isinstance(each, str) or is_left(each)}

    # --- power loss -------------------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Power loss or kill -9. Any prefix of unfinished writes may be durable."""
        super().crash()
        self.machine_opened_by = None
        self.life += 1
        pending, self.in_flight = self.in_flight, []
        for write in pending:
            self._tear(write, None)
        if self.unsynced_machines:
            self.machine = self.random.choice((self.machine, self.random.choice(self.unsynced_machines)))
            self.unsynced_machines.clear()
        for sink in self.sinks:
            sink.crash()
        self.sinks.clear()
        self.failed = None
        for write in pending:
            if not write.future.done():
                write.future.set_exception(StorageError(f"the power of {self.node_id} is gone"))
                write.future.exception()

    def cut(self) -> None:
        """Remember the durable data, so that :meth:`restore` loses all later writes. For storage conformance tests."""
        self._image = self.image()

    def restore(self) -> None:
        """Simulate a crash that leaves what was durable at :meth:`cut`. For storage conformance tests."""
        self.crash()
        self.put_back(self._image)

    def image(self) -> dict[str, Any]:
        """Return a copy of everything that is durable on this disk, as a backup for :meth:`put_back`."""
        return {
            "identity": self.identity,
            "vote": self.vote,
            "committed": self.committed,
            "last_purged": self.last_purged,
            "entries": list(self.entries),
            "log_bytes": self.log_bytes,
            "snapshot": self.snapshot,
            "kept": self.kept,
            "memberships": list(self.memberships),
            "machine": self.machine,
            "rotten": dict(self.rotten),
        }

    def put_back(self, image: dict[str, Any]) -> None:
        """Replace the durable data by an :meth:`image`, like a restored backup."""
        self.unsynced_machines.clear()
        for name, value in image.items():
            setattr(self, name, value.copy() if isinstance(value, list | dict) else value)


class SimLogStorage(MemoryLogStorage):
    """Log storage on a :class:`SimDisk`. Handles from before a crash cannot write any more."""

    disk: SimDisk

    def __init__(self, disk: SimDisk | None = None) -> None:
        super().__init__(SimDisk() if disk is None else disk)
        self._life = self.disk.life
        self._under_way: asyncio.Future[None] | None = None

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        self._check_checksum("identity")
        identity = await super().open(context)
        self._life = self.disk.life
        self.disk.failed = None
        return identity

    async def save_identity(self, identity: StoreIdentity) -> None:
        self._check_writable("identity")
        pending = self._begin([("identity", identity)])
        if pending is not None:
            await pending

    async def read_state(self) -> LogState:
        for record in ("vote", "committed", "purge"):
            self._check_checksum(record)
        return await super().read_state()

    def _check_checksum(self, record: str) -> None:
        if record in self.disk.rotten:
            raise rotten(self.disk, f"the {record}")

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        found = await super().read(start, stop, max_bytes)
        for entry in found if self.disk.rotten else ():
            if entry.index in self.disk.rotten:
                raise rotten(self.disk, f"entry {entry.log_id}")
        return found

    def write(self, batch: LogBatch) -> Awaitable[None] | None:  # type: ignore[override]
        self._check_writable("log")
        self._check_batch(batch)
        parts: list[Part] = []
        if batch.vote is not None:
            parts.append(("vote", batch.vote))
        if batch.truncate_since is not None:
            parts.append(("truncate", batch.truncate_since))
        if batch.purge_upto is not None:
            parts.append(("purge", batch.purge_upto))
        parts += [("entry", entry) for entry in batch.entries]
        if batch.committed is not None:
            parts.append(("committed", batch.committed))
        return self._begin(parts)

    def _begin(self, parts: list[Part]) -> Awaitable[None] | None:
        if self._under_way is not None and not self._under_way.done():
            self.disk.observer.disk_overlap(self.disk)
        try:
            pending = self._under_way = self.disk.begin(parts, self._life)
        except StorageError as error:
            self._failure = error
            raise
        return None if pending is None else self._finish(pending)

    async def _finish(self, pending: asyncio.Future[None]) -> None:
        try:
            await shielded(pending)
        except StorageError as error:
            self._failure = error
            raise

    def _check_writable(self, subject: str) -> None:
        self._check_open("write")
        if self._failure is not None:
            raise StorageError(f"an earlier write failed: {self._failure}", subject=subject) from self._failure


class SimSnapshotStorage(MemorySnapshotStorage):
    """Snapshots on a :class:`SimDisk`. They are published completely or not at all. Partly received ones may be
    damaged."""

    disk: SimDisk

    def __init__(self, disk: SimDisk | None = None) -> None:
        super().__init__(SimDisk() if disk is None else disk)
        self._life = self.disk.life

    async def sink(self, snapshot_id: str, *, resume: bool = False) -> SnapshotSink:
        plain = await super().sink(snapshot_id, resume=resume)
        assert isinstance(plain, _MemorySink), "made by the memory storage"
        sink = SimSink(self.disk, snapshot_id, bytes(plain._data), self._life)
        self.disk.sinks.append(sink)
        return sink

    def _delete_current(self) -> None:
        if self._life == self.disk.life:
            self.disk.forget_snapshot()


class SimSink(_MemorySink):
    _disk: SimDisk

    def __init__(self, disk: SimDisk, snapshot_id: str, data: bytes, life: int) -> None:
        super().__init__(disk, snapshot_id, data)
        self._life = life
        self._opener = asyncio.current_task()

    async def publish(self, meta: SnapshotMeta) -> SnapshotMeta:
        self._check_not_done("publish")
        self._is_done = True
        data = bytes(self._data)
        if meta.snapshot_id != self._snapshot_id:
            raise StorageCorrupt(
                f"snapshot {self._snapshot_id} was published as {meta.snapshot_id}", subject="snapshot", verb="publish"
            )
        published = _check_container(meta, data)
        is_backup = index_of(meta.last_log_id) > index_of(self._disk.last_log_id)
        if asyncio.current_task() is self._opener and not is_backup:  # a received snapshot is handed to another task
            self._disk._built = published
        pending = self._disk.begin([("snapshot", (published, data))], self._life)
        if pending is not None:
            await shielded(pending)
        current = self._disk.snapshot
        return published if current is None else current[0]

    def crash(self) -> None:
        """Simulate a crash: received bytes are not synced, so only a prefix may be left, perhaps with a damaged end."""
        if self._is_done or not self._data:
            return
        self._is_done = True
        random = self._disk.random
        kept = bytearray(self._data[: random.randint(0, len(self._data))])
        if kept and random.random() < 0.3:
            kept[-1] ^= 0xFF
        if kept:
            self._disk.kept = (self._snapshot_id, bytes(kept))

    async def abort(self, *, keep: bool = False) -> None:
        await super().abort(keep=keep)
        if self in self._disk.sinks:
            self._disk.sinks.remove(self)


def with_flipped_bit(data: bytes | bytearray, random: Random) -> bytes:
    changed = bytearray(data)
    changed[random.randrange(len(changed))] ^= 1 << random.randrange(8)
    return bytes(changed)


def rotten(disk: SimDisk, what: str) -> StorageCorrupt:
    return StorageCorrupt(f"the checksum of {what} on the disk of {disk.node_id} is wrong", subject="log", verb="read")


__all__ = ["SimDisk"]
