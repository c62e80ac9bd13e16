"""Finds damage in a write-ahead log before SQLite reads it.

SQLite replays a write-ahead log up to the first frame with a wrong checksum, and ignores the rest. That is right for a
transaction that was interrupted by a power loss, but if an older frame is damaged, confirmed transactions are lost.
Each transaction is synced before the next begins, so a wrong frame before a later transaction is damage. In the last
transaction, damage and an interrupted write look the same, so the number of synced frames is recorded outside of the
log, as :class:`SyncedFrames`.

A log that was cut short looks whole, so its length is recorded outside of it, as a :class:`WalLength`.

If syncs are deferred, a power loss may tear any transaction after the last sync, and the node applies those again. Only
the frames before that sync must be intact.

The format: https://sqlite.org/fileformat2.html#the_write_ahead_log
"""

import os
import struct
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgspec

from raftkit_core.util.durable_files import drop_cache, read_at

Sums: TypeAlias = tuple[int, int]

KEPT_BYTES = 64 * 1024 * 1024
"""``journal_size_limit``: when SQLite restarts a longer log, it shortens the file to this size."""

_WAL_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
_WAL_MAGIC = 0x377F0682  # its lowest bit: checksums are over big-endian words
_MASK = 0xFFFFFFFF
_SECTOR_BYTES = 512
_PAGE_BYTES_MAX = 65536


class WalLength(msgspec.Struct, frozen=True):
    """The synced size of a write-ahead log, and its salts, which change whenever SQLite restarts the log."""

    size: int = 0
    salts: str = ""

    @classmethod
    def of(cls, path: Path) -> WalLength:
        """Raises: OSError."""
        with path.open("rb", buffering=0) as file:
            return cls(salts=file.read(_WAL_HEADER_BYTES)[16:24].hex(), size=file.seek(0, os.SEEK_END))

    def is_cut_from(self, earlier: WalLength) -> bool:
        """Whether the write-ahead log was cut short since ``earlier``. SQLite itself shortens the file only when it
        restarts the log, which changes the salts, and never below :data:`KEPT_BYTES`."""
        return self.size < (earlier.size if self.salts == earlier.salts else min(earlier.size, KEPT_BYTES))


class SyncedFrames(msgspec.Struct, frozen=True):
    """The number of synced frames in the write-ahead log with these salts."""

    count: int = 0
    salts: str = ""


def committed_end(descriptor: int, known: SyncedFrames) -> tuple[SyncedFrames, WalLength]:
    """Find the end of the last transaction, which SQLite does not tell. It reads only the frames after the ``known``
    ones. The log must have been empty when its writer began. Raises: OSError."""
    header = read_at(descriptor, _WAL_HEADER_BYTES, 0)
    if len(header) < _WAL_HEADER_BYTES:
        return SyncedFrames(), WalLength()
    salts = header[16:24]
    frame_bytes = _FRAME_HEADER_BYTES + min(int.from_bytes(header[8:12]), _PAGE_BYTES_MAX)
    committed = seen = known.count if known.salts == salts.hex() else 0
    step = 4
    while True:
        frames = read_at(descriptor, (step - 1) * frame_bytes + 16, _WAL_HEADER_BYTES + seen * frame_bytes)
        for start in range(0, step * frame_bytes, frame_bytes):
            if frames[start + 8 : start + 16] != salts:
                size = _WAL_HEADER_BYTES + committed * frame_bytes
                return SyncedFrames(committed, salts.hex()), WalLength(size, salts.hex())
            seen += 1
            if frames[start + 4 : start + 8] != b"\0\0\0\0":
                committed = seen
        step = min(4 * step, 256)


def new_salts(descriptor: int, known: bytes | None) -> bytes | None:
    """The salts of the write-ahead log, if its header is intact and they differ from ``known``. Raises: OSError."""
    header = read_at(descriptor, _WAL_HEADER_BYTES, 0)
    return header[16:24] if header[16:24] != known and _is_header(header) else None


def checked_frames(path: Path) -> Generator[bytes]:
    """Yield the intact frames, as the disk has them. Raises: OSError."""
    with path.open("rb") as file:
        drop_cache(file.fileno())
        yield from _intact_frames(file, file.read(_WAL_HEADER_BYTES))


def has_commit(path: Path) -> bool:
    """Whether SQLite will find a whole transaction in the write-ahead log ``path``. Raises: OSError."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        # Only a commit has the size of the database.
        return any(any(frame[4:8]) for frame in _intact_frames(file, file.read(_WAL_HEADER_BYTES)))
    return False


def damage_in_synced(path: Path, synced: SyncedFrames) -> str | None:
    """Describe the damage in the ``synced`` frames of the write-ahead log ``path``; None if there is none, or if SQLite
    has restarted the log since. A checkpoint may have copied later frames, which earlier ones would then overwrite.

    Raises: OSError.
    """
    with suppress(FileNotFoundError), path.open("rb") as file:
        header = file.read(_WAL_HEADER_BYTES)
        if synced.count > 0 and (header[16:24].hex() == synced.salts or not _is_header(header)):
            intact = sum(1 for _ in islice(_intact_frames(file, header), synced.count))
            if intact < synced.count:
                return f"frame {intact + 1} of {synced.count} synced ones is damaged or missing"
    return None


def _is_header(header: bytes) -> bool:
    if len(header) < _WAL_HEADER_BYTES:
        return False
    magic, *_, first, second = struct.unpack(">8I", header)
    return bool(magic & ~1 == _WAL_MAGIC) and _checksum(">" if magic & 1 else "<", (0, 0), header[:24]) == (
        first,
        second,
    )


def _intact_frames(file: BinaryIO, header: bytes) -> Iterator[bytes]:
    """Yield the frames that follow ``header``, up to the first that SQLite would not accept."""
    if not _is_header(header):
        return
    magic, _, page_bytes, *_, first, second = struct.unpack(">8I", header)
    order = ">" if magic & 1 else "<"
    sums = (first, second)
    while len(frame := file.read(_FRAME_HEADER_BYTES + page_bytes)) == _FRAME_HEADER_BYTES + page_bytes:
        sums = _checksum(order, sums, frame[:8] + frame[_FRAME_HEADER_BYTES:])
        if sums != struct.unpack_from(">2I", frame, 16) or frame[8:16] != header[16:24]:
            return
        yield frame


def damage_in(path: Path, on_torn: Callable[[], None] = lambda: None) -> str | None:
    """Describe the damage in the write-ahead log ``path``. Returns None if SQLite will find every synced transaction.

    The result is valid only if every transaction in the log was synced, and the log was empty when its writer began.
    ``on_torn`` is called if the log ends with an incomplete transaction, which SQLite drops.

    Raises: OSError.
    """
    try:
        with path.open("rb") as file:
            return _damage(file, on_torn)
    except FileNotFoundError:
        return None


def _damage(file: BinaryIO, on_torn: Callable[[], None]) -> str | None:
    header = file.read(_WAL_HEADER_BYTES)
    if len(header) < _WAL_HEADER_BYTES:
        return None  # a crash before the first frame
    magic, _, page_bytes, _, *salts, first, second = struct.unpack(">8I", header)
    order = ">" if magic & 1 else "<"
    sums = _checksum(order, (0, 0), header[:24])
    if magic & ~1 != _WAL_MAGIC or sums != (first, second):
        return "its header is damaged" if file.read(_FRAME_HEADER_BYTES) else None
    damaged = 0
    is_committed = is_torn = False
    for number in count(1):
        offset = file.tell()
        frame = file.read(_FRAME_HEADER_BYTES + page_bytes)
        if len(frame) < _FRAME_HEADER_BYTES + page_bytes:
            if is_torn:
                on_torn()
            return None
        page, size, *found_salts, first, second = struct.unpack_from(">6I", frame)
        content = frame[:8] + frame[_FRAME_HEADER_BYTES:]
        is_current = found_salts == salts
        if not damaged:
            before, sums = sums, _checksum(order, sums, content)
            if sums == (first, second):
                if is_current and page:
                    is_torn = not size
                    continue
                # The checksum fits, so this frame belongs to the current log and only its header fields are damaged. A
                # frame left from an older log would have another checksum.
                is_current = True
            elif is_current and not size and _had_size(order, before, content, (first, second)):
                size = 1
            damaged = number
        if not is_current:
            continue  # left over from an older log
        is_torn = True
        if is_committed:
            return f"frame {damaged} is damaged, and a later transaction follows"
        # A nonzero size field marks a commit. Ignore it if a sector ends between that field and the salts: after a torn
        # write, the size may be left from an older frame while the salts are new.
        is_committed = size != 0 and (offset + 8) % _SECTOR_BYTES != 0
    raise AssertionError("the file ends")


def _checksum(order: str, sums: Sums, data: bytes) -> Sums:
    first, second = sums
    words = iter(struct.unpack(f"{order}{len(data) // 4}I", data))
    for even, odd in zip(words, words, strict=True):
        first = (first + even + second) & _MASK
        second = (second + odd + first) & _MASK
    return first, second


def _had_size(order: str, before: Sums, content: bytes, wanted: Sums) -> bool:
    """Whether the frame is a commit frame whose database size field was zeroed by damage.

    That is the case if some size makes the frame's checksum equal ``wanted``. The checksum is linear in the size, so
    this function solves for the size.
    """
    zero = _checksum(order, before, content)
    one = _checksum(order, before, content[:4] + struct.pack(f"{order}I", 1) + content[8:])
    steps = [(b - a) & _MASK for a, b in zip(zero, one, strict=True)]
    missing = [(b - a) & _MASK for a, b in zip(zero, wanted, strict=True)]
    # Only an odd step has an inverse modulo 2**32; the steps are consecutive Fibonacci numbers, so one is odd.
    odd = 0 if steps[0] & 1 else 1
    size = missing[odd] * pow(steps[odd], -1, _MASK + 1)
    return all((size * step - gap) & _MASK == 0 for step, gap in zip(steps, missing, strict=True))
