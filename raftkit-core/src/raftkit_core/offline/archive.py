"""The backup format ``raftkit-backup/1``: a node's store as one file with checksums.

    "raftkit-backup/1\\n"
    section*    kind (1 byte), length (4 bytes, big endian), crc32 over kind, length and payload (4 bytes), payload

Sections in this order: one ``H`` (:class:`BackupHeader`, MessagePack), any number of ``L`` (lists of log entries,
MessagePack, consecutive), any number of ``B`` (the bytes of the snapshot's container), one ``E`` whose payload is the
sha256 over all bytes before it. Nothing follows. The file is written under a temporary name and renamed when it is
durable, so an incomplete backup never has the final name.
"""

import hashlib
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from raftkit_core.errors import StorageCorrupt
from raftkit_core.storage.interface import LogState
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import MAX_ENTRY_BYTES
from raftkit_core.types.log_id import next_index
from raftkit_core.types.snapshot import SnapshotMeta
from raftkit_core.util.compression import compressor_of
from raftkit_core.util.new_files import HashedFile, translated
from raftkit_core.util.shell_words import shell_word

BACKUP_MAGIC = b"raftkit-backup/1\n"
MAX_BACKUP_SECTION_BYTES = MAX_ENTRY_BYTES + 4 * 1024 * 1024
"""Large enough for one entry of the maximum size."""
HEADER_SECTION, ENTRIES_SECTION, SNAPSHOT_SECTION, END_SECTION = b"H", b"L", b"B", b"E"

_FRAME = struct.Struct(">cII")
_CHECKED = struct.Struct(">cI")
_BACKUP_ORDER = {HEADER_SECTION: 0, ENTRIES_SECTION: 1, SNAPSHOT_SECTION: 2, END_SECTION: 3}


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The first section of a backup: which store was saved, and what it contained. ``created_ms`` is the wall-clock
    time of the backup and is only informational."""

    identity: StoreIdentity
    state: LogState
    snapshot: SnapshotMeta | None = None
    source: str = ""
    version: str = ""
    created_ms: int = 0

    @property
    def entries(self) -> int:
        last = self.state.last_log_id
        return 0 if last is None else last.index + 1 - next_index(self.state.last_purged)


class BackupWriter:
    """Writes the sections of a backup to a :class:`HashedFile`."""

    def __init__(self, file: HashedFile, header: BackupHeader) -> None:
        self._file = file
        # As plain dicts, so that the bytes do not depend on the number of fields that are not set.
        plain = msgspec.to_builtins(header, builtin_types=(bytes,), order="deterministic")
        file.write(BACKUP_MAGIC + section(HEADER_SECTION, msgspec.msgpack.encode(plain)))

    def entries(self, entries: Sequence[Entry]) -> None:
        self._file.write(section(ENTRIES_SECTION, msgspec.msgpack.encode(entries)))

    def snapshot(self, data: bytes) -> None:
        self._file.write(section(SNAPSHOT_SECTION, data))

    def end(self) -> None:
        self._file.write(section(END_SECTION, self._file.running_digest()))


class BackupFile:
    """Reads a backup. Call :meth:`check` first, because only that method verifies the whole backup."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.size_bytes = 0
        self.sha256 = ""
        self.header = self._read_header()

    def check(self) -> None:
        """Check every byte against the checksums, and the entries against the header.

        Raises: StorageCorrupt, saying where the damage is.
        """
        expected = next_index(self.header.state.last_purged)
        snapshot = hashlib.sha256()
        for kind, payload in self._sections():
            if kind == ENTRIES_SECTION:
                for entry in _decode(self.path, payload, list[Entry]):
                    if entry.index != expected:
                        raise _damaged(self.path, f"entry {entry.log_id} in the place of entry {expected}")
                    expected += 1
            elif kind == SNAPSHOT_SECTION:
                snapshot.update(payload)
        if expected != next_index(self.header.state.last_log_id):
            raise _damaged(
                self.path, f"it ends before entry {expected}, its log ends at {self.header.state.last_log_id}"
            )
        promised = self.header.snapshot
        if promised is not None and snapshot.hexdigest() != promised.sha256:
            raise _damaged(self.path, "the snapshot's sha256 does not match")

    def entries(self) -> Iterator[list[Entry]]:
        for kind, payload in self._sections():
            if kind == ENTRIES_SECTION:
                yield _decode(self.path, payload, list[Entry])

    def snapshot(self) -> Iterator[bytes]:
        for kind, payload in self._sections():
            if kind == SNAPSHOT_SECTION:
                yield payload

    def _read_header(self) -> BackupHeader:
        for kind, payload in self._sections():
            if kind == HEADER_SECTION:
                return _decode(self.path, payload, BackupHeader)
        raise _damaged(self.path, "it has no header")

    def _sections(self) -> Iterator[tuple[bytes, bytes]]:
        """All sections, each with its checksum checked; the digest of the file is checked at the end."""
        digest = hashlib.sha256()
        with translated(self.path, "read"), self.path.open("rb") as handle:
            magic = handle.read(len(BACKUP_MAGIC))
            if magic.startswith(b"raftkit-snapshot/"):
                hint = "give a file of raftkit storage backup; this one has no log, and is for snapshot restore"
                raise _damaged(self.path, "this is a snapshot, not a backup of a store", hint=hint)
            refuse_compressed(self.path, magic, "backup")
            if magic != BACKUP_MAGIC:
                raise _damaged(self.path, f"it starts with {magic!r}: not a raftkit backup, or from another version")
            digest.update(magic)
            last: bytes | None = None
            while frame := handle.read(_FRAME.size):
                position = handle.tell() - len(frame)
                if len(frame) < _FRAME.size or last == END_SECTION:
                    raise _damaged(self.path, f"bytes that are not a section at {position}")
                kind, length, checksum = _FRAME.unpack(frame)
                if (
                    kind not in _BACKUP_ORDER
                    or length > MAX_BACKUP_SECTION_BYTES
                    or (last is None) != (kind == HEADER_SECTION)
                ):
                    raise _damaged(self.path, f"no section at byte {position}")
                if last is not None and (_BACKUP_ORDER[kind], kind) < (_BACKUP_ORDER[last], last):
                    raise _damaged(self.path, f"a section out of order at byte {position}")
                payload = handle.read(length)
                if len(payload) < length or _checksum(kind, payload) != checksum:
                    raise _damaged(self.path, f"the section at byte {position} does not match its checksum")
                if kind == END_SECTION and payload != digest.digest():
                    raise _damaged(self.path, "its sha256 does not match its content")
                digest.update(frame)
                digest.update(payload)
                last = kind
                yield kind, payload
            if last != END_SECTION:
                raise _damaged(self.path, "it is cut off before its last section")
            self.size_bytes = handle.tell()
            self.sha256 = digest.hexdigest()


def section(kind: bytes, payload: bytes) -> bytes:
    return _FRAME.pack(kind, len(payload), _checksum(kind, payload)) + payload


def _checksum(kind: bytes, payload: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(_CHECKED.pack(kind, len(payload))))


def _decode[T](path: Path, payload: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(payload, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _damaged(path, f"a section that cannot be read: {error}") from error


def refuse_compressed(path: Path, start: bytes, subject: Literal["backup", "snapshot"]) -> None:
    """Raises: StorageCorrupt if ``start``, the first bytes of the file, are those of a compressed file."""
    if (program := compressor_of(start)) is not None:
        hint = f"unpack it first: {program} -dc < {shell_word(path)} > unpacked.{subject}"
        raise StorageCorrupt(f"{path}: it is compressed with {program}", subject=subject, verb="read", hint=hint)


def _damaged(
    path: Path, what: str, *, hint: str = "take another backup; nothing of this one was used"
) -> StorageCorrupt:
    return StorageCorrupt(f"{path}: {what}", subject="backup", verb="read", hint=hint)
