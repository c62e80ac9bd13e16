"""The lock on a database file, and what its lock file records about SQLite's write-ahead log."""

from contextlib import suppress
from typing import TypeAlias
from zlib import crc32

import msgspec

from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.ids import NodeId
from raftkit_sqlite.wal import SyncedFrames, WalLength

Progress: TypeAlias = tuple[int, ...]
"""How far a store has come, in numbers that no write of a node lowers."""


class Floor(msgspec.Struct, frozen=True, array_like=True):
    """The progress that the database has without its write-ahead log; see ``older_copy.py``. Once it ``is_broken``,
    a database that shows at least this progress is a mix of old and new pages. The floor says nothing about the
    write-ahead log with ``ended_salts``, which led up to it."""

    progress: Progress
    is_broken: bool
    ended_salts: str
    crc: int

    @classmethod
    def of(cls, progress: Progress, is_broken: bool, ended_salts: str = "") -> Floor:
        return cls(progress, is_broken, ended_salts, crc32(msgspec.json.encode((progress, is_broken, ended_salts))))


class WalNotes(msgspec.Struct, frozen=True, omit_defaults=True):
    """The notes in the lock file.

    ``wal``: confirmed writes are in the write-ahead log, so that file must exist. ``synced``: every transaction in it
    was synced before the next began, so that damage can be distinguished from an interrupted write. ``length``: the
    file was at least this long. ``frames``: so many frames were synced. ``crc`` covers those two, so that a damaged
    note refuses no store; releases up to 0.1.18 write none. ``whole_from``: a state machine's database alone may be
    half written, unless it has applied at least this index. Releases up to 0.1.21 drop ``floor``.
    """

    wal: bool = False
    synced: bool = False
    length: WalLength = WalLength()
    frames: SyncedFrames = SyncedFrames()
    crc: int | None = None
    whole_from: int = -1
    floor: Floor | None = None

    def checksum(self) -> int:
        return crc32(msgspec.json.encode((self.length, self.frames)))


class FileLock(StoreLock):
    """The lock on one database file."""

    _wal = WalNotes()

    def acquire(self, node_id: NodeId) -> None:
        super().acquire(node_id)
        self.save_notes(self.notes, sync=True)  # a killed holder may have changed them without a sync
        self._read_notes()

    def acquire_to_read(self, node_id: NodeId) -> None:
        super().acquire_to_read(node_id)
        self._read_notes()

    def _read_notes(self) -> None:
        with suppress(msgspec.ValidationError):
            self._wal = msgspec.convert(self.notes, WalNotes)
        if self._wal.crc is not None and self._wal.crc != self._wal.checksum():
            self._wal = WalNotes(self._wal.wal, self._wal.synced, floor=self.floor)
        if (floor := self.floor) is not None and floor != Floor.of(floor.progress, floor.is_broken, floor.ended_salts):
            self._wal = msgspec.structs.replace(self._wal, floor=None)

    @property
    def expects_wal(self) -> bool:
        """Whether the process that last had the lock recorded that SQLite's write-ahead log contains confirmed
        writes."""
        return self._wal.wal

    @property
    def expects_synced_wal(self) -> bool:
        """Whether every transaction in SQLite's write-ahead log was synced before the next began."""
        return self._wal.synced

    @property
    def expected_length(self) -> WalLength:
        """The length of SQLite's write-ahead log as last recorded in the lock file. A shorter log may have lost
        writes."""
        return self._wal.length

    def expect_wal(self, expected: bool, *, synced: bool = False) -> None:
        """Record durably whether the next process to take the lock must find a write-ahead log, even after a crash.

        If the record cannot be written, the next holder expects no write-ahead log, so that a healthy store is never
        refused.
        """
        if (self._wal.wal, self._wal.synced) != (expected, synced):
            notes = msgspec.structs.replace(self._wal, wal=True, synced=synced)
            self._record(notes if expected else WalNotes(floor=self.floor), sync=True)

    @property
    def floor(self) -> Floor | None:
        return self._wal.floor

    def expect_floor(self, progress: Progress, ended_salts: str) -> None:
        """Not synced: the lower floor that a power loss may leave raises no false alarm."""
        self._record(msgspec.structs.replace(self._wal, floor=Floor.of(progress, False, ended_salts)), sync=False)

    def note_broken_floor(self, progress: Progress) -> None:
        self._record(msgspec.structs.replace(self._wal, floor=Floor.of(progress, True)), sync=True)

    def forget_floor(self, *, sync: bool = True) -> None:
        if self.floor is not None:
            self._record(msgspec.structs.replace(self._wal, floor=None), sync=sync)

    @property
    def whole_from(self) -> int:
        return self._wal.whole_from

    def expect_whole_from(self, index: int) -> None:
        if self._wal.wal:
            self._record(msgspec.structs.replace(self._wal, whole_from=index), sync=False)

    def expect_length(self, length: WalLength) -> None:
        """Record the synced length of the write-ahead log.

        The lock file is not synced here. After a power loss it may contain an earlier length, which is harmless,
        because the write-ahead log passes the check against that length too.
        """
        self._record(msgspec.structs.replace(self._wal, length=length), sync=False)

    @property
    def synced_frames(self) -> SyncedFrames:
        return self._wal.frames

    def expect_frames(self, frames: SyncedFrames) -> None:
        """Record how many frames of the write-ahead log are synced. As in :meth:`expect_length`, an earlier record that
        a power loss leaves is harmless."""
        self._record(msgspec.structs.replace(self._wal, frames=frames), sync=False)

    def expect_end(self, frames: SyncedFrames, length: WalLength) -> None:
        """Both :meth:`expect_frames` and :meth:`expect_length`, with one write."""
        self._record(msgspec.structs.replace(self._wal, length=length, frames=frames), sync=False)

    def _record(self, notes: WalNotes, *, sync: bool) -> None:
        if notes.wal:
            notes = msgspec.structs.replace(notes, crc=notes.checksum())
        self.save_notes(msgspec.to_builtins(notes), sync=sync)
        self._wal = notes  # last, so that a note that was not saved is not skipped as unchanged
