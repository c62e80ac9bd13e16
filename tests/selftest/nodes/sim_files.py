"""A simulated disk whose log and snapshot are files, in which bits flip and which vanish.

The log is laid out as the segment log is. ``open`` reads the manifest and the whole active segment, and needs every
sealed segment to exist. So a purge cures no damage in the active segment. The entries of a sealed segment are found
through the first record of the next one, and a damaged record may hide the entries after it.

The records stay in the :class:`SimDisk`, where the safety checks read them. Only the node cannot.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Literal

from msgspec.structs import replace

from raftkit_core.errors import StorageError, StorageFull
from raftkit_core.storage.data_folder import DAMAGED, DataFolder, Rejoin, use_data_folder
from raftkit_core.storage.guard import damage_error, malformed_error
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.simulation.latency import range_of
from raftkit_core.testing.simulation.sim_disk import (
    DiskObserver,
    Part,
    SimDisk,
    SimLogStorage,
    SimSnapshotStorage,
    with_flipped_bit,
)
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId, index_of, next_index
from raftkit_core.types.snapshot import SnapshotMeta, SnapshotSource
from raftkit_core.types.soundness import LOG, SNAPSHOT
from raftkit_core.types.space import UsesDisk

DATA_FOLDER = Path(os.devnull, "data")
"""No real file can be below this path."""
LOG_FOLDER = DATA_FOLDER / "log"
MANIFEST = LOG_FOLDER / "manifest"
SNAPSHOT_FOLDER = DATA_FOLDER / "snapshots"
SNAPSHOT_FILE = SNAPSHOT_FOLDER / "current.snapshot"

OtherFault = Literal["malformed", "denied"]
"""An error that is not damage: ``open`` cannot use the log, as after an edit of types; or no file may be read."""


@dataclass(slots=True)
class Segment:
    """A file of the log. It has the entries from ``first_index`` on that no later segment has."""

    path: Path
    first_index: int


@dataclass(slots=True)
class Damage:
    """A flipped bit in the file ``path``, or the loss of that file or folder, at the time ``at``."""

    path: Path
    at: float
    is_missing: bool = False
    indexes: range | None = None
    """The entries that a bit in a segment hides. None if it is in the segment's first record."""

    @property
    def part(self) -> str:
        return SNAPSHOT if self.path == SNAPSHOT_FILE else LOG

    def __str__(self) -> str:
        return f"{self.path.name} {'is missing' if self.is_missing else 'has a flipped bit'}"


class FileDisk(SimDisk):
    """A disk whose segments are sealed at ``segment_entries``. ``damage`` lists the damage that is still on it."""

    def __init__(self, node_id: NodeId, random: Random, observer: DiskObserver, segment_entries: int) -> None:
        super().__init__(node_id, random, observer)
        self.segment_entries = segment_entries
        self.segments: list[Segment] = []
        self._last_number = 0
        self.damage: list[Damage] = []
        self.flips_next: str | None = None
        """The part whose next repair writes a flipped bit; for ``SNAPSHOT``, any new snapshot has one."""
        self.writes_into_void = True
        """Whether appends still succeed after the log's folder has vanished, as they do through an open file."""
        self.other_fault: OtherFault | None = None
        self.other_errors: list[StorageError] = []
        """The errors that ``other_fault`` has caused."""
        self.has_failed_write = False
        """Whether a write has failed since the last crash."""
        self.told_of_loss_at: float | None = None
        """When the running process first saw that the log's folder is gone."""
        self.rejoin: Rejoin | None = None
        """The content of the file that records a rejoin."""
        self.set_aside: list[dict[str, Any]] = []
        """The :meth:`image` of each former store."""
        self.has_intention = False
        """Whether an operator's command is about to request a rejoin."""
        self.on_rejoin: Callable[[FileDisk], None] = lambda disk: None
        """Called when the node records that it will set its data aside."""
        self.on_published: Callable[[SnapshotMeta, bytes], None] = lambda meta, data: None

    # --- damage -------------------------------------------------------------------------------------------------------

    def flip_bit(self, path: Path, random: Random) -> None:
        """Change one bit of an existing file. The bytes of a snapshot really change, so its readers must notice."""
        damage = Damage(path, _now())
        if path == SNAPSHOT_FILE:
            assert self.snapshot is not None, "the file exists"
            if any(each.path == path for each in self.damage):
                return  # a second bit could be the first one again
            self.snapshot = (self.snapshot[0], with_flipped_bit(self.snapshot[1], random))
        elif path != MANIFEST and random.random() < 0.8:
            span = self._span(self._position(path))
            first = random.choice(span) if span else 0
            count = random.choice((1, 1, 4, sys.maxsize - first)) if span else 0
            damage.indexes = range(first, first + count)
        self.damage.append(damage)
        self._forget_cured()

    def delete(self, path: Path) -> None:
        """Delete an existing file, or ``LOG_FOLDER``."""
        self.damage.append(Damage(path, _now(), is_missing=True))

    def is_gone(self, path: Path) -> bool:
        return any(each.is_missing and path.is_relative_to(each.path) for each in self.damage)

    @property
    def has_identity(self) -> bool:
        """Whether the next ``open`` could read the identity."""
        return not any(each.path in (MANIFEST, LOG_FOLDER) for each in self.damage)

    def hidden_by(self, damage: Damage) -> range:
        """The entries that cannot be read because of ``damage``."""
        if damage.path == LOG_FOLDER:
            return range(next_index(self.last_purged), next_index(self.last_log_id))
        position = self._position(damage.path)
        if position < 0:
            return range(0)
        span = self._span(position)
        if damage.indexes is not None:
            return range(max(span.start, damage.indexes.start), min(span.stop, damage.indexes.stop))
        before = self._span(position - 1) if position else range(0)
        return range(before.start, max(before.stop, span.stop)) if before else span

    def stops_open(self, damage: Damage) -> bool:
        """Whether the log storage's ``open`` finds ``damage``."""
        if damage.part != LOG:
            return False
        return damage.is_missing or damage.path == MANIFEST or damage.path == self.segments[-1].path

    def _forget_cured(self) -> None:
        """Drop the damage in files that were deleted, and in entries that were purged or truncated."""

        def is_left(damage: Damage) -> bool:
            if damage.path in (MANIFEST, LOG_FOLDER, SNAPSHOT_FILE):
                return True
            return self._position(damage.path) >= 0 and (self.stops_open(damage) or bool(self.hidden_by(damage)))

        self.damage = [each for each in self.damage if is_left(each)]

    def replaced(self, path: Path) -> None:
        """The file ``path`` was written again."""
        self.damage = [each for each in self.damage if each.path != path]

    def other_error(self, error: StorageError) -> StorageError:
        self.other_errors.append(error)
        return error

    def check_access(self, subject: str, verb: str) -> None:
        if self.other_fault == "denied":
            raise self.other_error(StorageError(f"{self.node_id}: permission denied", subject=subject, verb=verb))

    # --- segments -----------------------------------------------------------------------------------------------------

    def _position(self, path: Path) -> int:
        return next((position for position, each in enumerate(self.segments) if each.path == path), -1)

    def _span(self, position: int) -> range:
        """The entries of the log that the segment at ``position`` holds."""
        stop = min([next_index(self.last_log_id), *(each.first_index for each in self.segments[position + 1 :])])
        return range(max(self.segments[position].first_index, next_index(self.last_purged)), stop)

    @property
    def needs_segment(self) -> bool:
        return not self.segments or next_index(self.last_log_id) - self.segments[-1].first_index >= self.segment_entries

    def begin_segment(self) -> None:
        """Seal the active segment, and write the manifest again."""
        self._last_number += 1
        self.segments.append(Segment(LOG_FOLDER / f"{self._last_number:08}.seg", next_index(self.last_log_id)))
        self.replaced(MANIFEST)
        self._delete_unneeded()

    def _delete_unneeded(self) -> None:
        while len(self.segments) > 1 and not self._span(0):
            del self.segments[0]
        if self.damage:
            self._forget_cured()

    # --- writing ------------------------------------------------------------------------------------------------------

    def _apply(self, parts: Sequence[Part]) -> None:
        snapshot, identity = self.snapshot, self.identity
        super()._apply(parts)
        if self.identity is not identity:
            self.replaced(MANIFEST)
        if self.snapshot is not snapshot and self.snapshot is not None:
            self.on_published(self.snapshot[0], bytes(self.snapshot[1]))
            self.replaced(SNAPSHOT_FILE)
            self.spoil_if_due(SNAPSHOT, SNAPSHOT_FILE)

    def spoil_if_due(self, part: str, path: Path) -> None:
        if self.flips_next == part:
            self.flips_next = None
            self.flip_bit(path, self.random)

    def _truncate(self, since: int) -> None:
        super()._truncate(since)
        self.segments[-1].first_index = min(self.segments[-1].first_index, since)
        for damage in self.damage:
            if damage.indexes is not None:
                damage.indexes = range(damage.indexes.start, min(damage.indexes.stop, since))
        self._delete_unneeded()

    def _purge(self, upto: LogId) -> None:
        super()._purge(upto)
        self._delete_unneeded()

    def _fails(self, error: StorageError, parts: list[Part]) -> None:
        super()._fails(error, parts)
        self.has_failed_write |= self.failed is not None

    async def take_time(self, life: int) -> None:
        """Wait as long as a write takes that is no part of the log. Raises: StorageError."""
        await asyncio.sleep(self.random.uniform(*range_of(self.latency)))
        while self.hung and life == self.life:  # noqa: ASYNC110 (the fault has no event)
            await asyncio.sleep(0.05)
        if life != self.life:
            raise StorageError(f"the power of {self.node_id} is gone")
        if self.full:
            raise self.other_error(StorageFull(f"the disk of {self.node_id} is full", verb="write"))

    def crash(self) -> None:
        super().crash()
        self.has_failed_write = False
        self.told_of_loss_at = None

    def forget_snapshot(self) -> None:
        super().forget_snapshot()
        self.replaced(SNAPSHOT_FILE)

    def move_aside(self) -> None:
        """Keep all data in ``set_aside``, and leave an empty disk."""
        self.set_aside.append(self.image())
        self.put_back(SimDisk().image())
        self.segments.clear()
        self.damage.clear()
        self.flips_next = None


class PlainFileLog(SimLogStorage):
    """A log on a :class:`FileDisk` that can neither check nor rewrite its files."""

    disk: FileDisk

    def __init__(self, disk: SimDisk) -> None:
        super().__init__(disk)
        use_data_folder(self, SimDataFolder(self.disk))

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        disk = self.disk
        if disk.is_gone(MANIFEST):  # its disk may only be unmounted
            raise malformed_error(LOG_FOLDER, subject="log", verb="open", what="it was here, but it is missing")
        try:
            self._check_files("open")
            if disk.other_fault == "malformed":
                raise disk.other_error(
                    malformed_error(LOG_FOLDER, subject="log", verb="open", what="it makes no sense")
                )
        except StorageError as error:
            error.identity = disk.identity if disk.has_identity else None
            raise
        return await super().open(context)

    def _check_files(self, verb: str) -> None:
        self.disk.check_access("log", verb)
        for damage in filter(self.disk.stops_open, self.disk.damage):
            raise damage_error(self.disk.node_id, subject="log", verb=verb, what=str(damage))

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        found = await super().read(start, stop, max_bytes)
        self.disk.check_access("log", "read")
        for damage in self.disk.damage:
            hidden = self.disk.hidden_by(damage)
            if hidden and hidden.start < start + len(found) and start < hidden.stop:
                raise damage_error(self.disk.node_id, subject="log", verb="read", what=str(damage))
        return found

    async def save_identity(self, identity: StoreIdentity) -> None:
        self._check_folder()
        await super().save_identity(identity)

    def write(self, batch: LogBatch) -> Awaitable[None] | None:  # type: ignore[override]
        self._check_writable("log")
        if self.disk.needs_segment or not self.disk.writes_into_void:
            self._check_folder()
        if self.disk.needs_segment:
            self.disk.begin_segment()
        return super().write(batch)

    def _check_folder(self) -> None:
        if self.disk.is_gone(LOG_FOLDER):
            self._failure = StorageError(f"the log of {self.disk.node_id} has no folder", subject="log", verb="write")
            raise self._failure

    def local_folder(self) -> Path:
        return LOG_FOLDER

    def local_files(self) -> Sequence[Path]:
        return [MANIFEST, *(each.path for each in self.disk.segments[-2:])]


class FileLog(PlainFileLog):
    """A log on a :class:`FileDisk` with the optional methods that check and rewrite its files."""

    async def check_files(self, pause: Callable[[], Awaitable[None]]) -> bool:
        await pause()
        self._check_open("read")
        self._check_files("read")
        return True

    async def rewrite_files(self) -> bool:
        self._check_writable("log")
        await self.disk.take_time(self._life)
        if self.disk.is_gone(LOG_FOLDER):
            raise StorageError(f"the log of {self.disk.node_id} has no folder", subject="log", verb="write")
        self.disk.begin_segment()
        self.disk.spoil_if_due(LOG, self.disk.segments[-1].path)
        return True


class PlainFileSnapshots(SimSnapshotStorage):
    """Snapshots on a :class:`FileDisk`. The node must read one to check it."""

    disk: FileDisk
    _is_absent = False
    """Whether the snapshot was missing when the storage was opened."""

    async def open(self, context: AdapterContext) -> None:
        disk = self.disk
        disk.check_access("snapshot", "open")
        if not disk.is_gone(SNAPSHOT_FILE):
            await super().open(context)
        elif index_of(disk.last_purged) <= index_of(None if disk.machine is None else disk.machine.applied):
            disk.forget_snapshot()
        else:
            self._is_absent = True

    async def current(self) -> SnapshotMeta | None:
        return None if self._is_absent else await super().current()

    async def source(self) -> SnapshotSource | None:
        if self._is_absent:
            return None
        self.disk.check_access("snapshot", "read")
        if self.disk.is_gone(SNAPSHOT_FILE):
            raise damage_error(self.disk.node_id, subject="snapshot", verb="read", what="its file is missing")
        return await super().source()

    def local_folder(self) -> Path:
        return SNAPSHOT_FOLDER

    def local_files(self) -> Sequence[Path]:
        return () if self.disk.snapshot is None else (SNAPSHOT_FILE,)


class FileSnapshots(PlainFileSnapshots):
    async def check_files(self, pause: Callable[[], Awaitable[None]]) -> bool:
        await pause()
        if (source := await self.source()) is not None:
            await source.close()
        return True


class SimDataFolder(DataFolder):
    """The data folder on a :class:`FileDisk`, as one process sees it. Its decisions are those of ``DataFolder``."""

    def __init__(self, disk: FileDisk) -> None:
        super().__init__(DATA_FOLDER, disk.node_id)
        self._disk = disk
        self._life = disk.life

    def _is_gone(self, path: Path) -> bool:
        return self._disk.is_gone(path)

    def missing_path(self, adapter: UsesDisk) -> Path | None:
        disk, path = self._disk, super().missing_path(adapter)
        if path is not None and path.is_relative_to(LOG_FOLDER) and self._life == disk.life:
            disk.failed = None  # rule S28 does not apply: a leader without a log still transfers its leadership
            if path == LOG_FOLDER and disk.told_of_loss_at is None:
                disk.told_of_loss_at = _now()
        return path

    def read_rejoin(self) -> Rejoin | None:
        return self._disk.rejoin

    def has_intention(self) -> bool:
        return self._disk.has_intention

    def lack_of_space(self, adapters: Sequence[UsesDisk], reserve_bytes: int) -> str | None:
        return "its disk is full" if self._disk.full else None

    async def request_rejoin(
        self, adapters: Sequence[UsesDisk], reason: str, store_id: str | None = None, kind: str = DAMAGED
    ) -> Rejoin:
        disk = self._disk
        await disk.take_time(self._life)
        disk.on_rejoin(disk)
        disk.rejoin = Rejoin(reason, f"damaged-{len(disk.set_aside) + 1}", [LOG_FOLDER.name])
        return disk.rejoin

    async def set_aside(self) -> Rejoin | None:
        disk, rejoin = self._disk, self._disk.rejoin
        if rejoin is not None and not rejoin.is_moved:
            await disk.take_time(self._life)
            if disk.identity is not None:  # otherwise an earlier start has come this far
                disk.move_aside()
            await disk.take_time(self._life)
            disk.rejoin = replace(rejoin, is_moved=True)
        return rejoin

    async def end_rejoin(self) -> None:
        await self._disk.take_time(self._life)
        self._disk.rejoin = None


def _now() -> float:
    return asyncio.get_running_loop().time()
