"""Names, prepares and deletes the segment files of one folder. Everything here blocks and raises OSError."""

import os
import re
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from threading import Thread

from raftkit_core.util.durable_files import open_file, sync_file, sync_folder, write_at

SEGMENT_BYTES_MIN = 64 * 1024
SEGMENT_BYTES_MAX = 8 * 1024 * 1024
"""Each segment is twice as large as the one before it, up to this size. Only a larger record makes it larger."""
FREE_SHARE_MAX = 1 / 32
"""On a nearly full disk, a new segment takes at most this share of the free space."""
_ZEROS_BYTES = 64 * 1024
"""Linux may cache a file in pieces as large as the writes that made it, and counts a whole piece for each change.
Smaller writes would wait for the interpreter's lock too often."""
_SEGMENT_NAME = re.compile(r"([0-9]{8,20})\.seg")


def give_to_folder_owner(path: Path) -> None:
    """If root has made the file ``path``, as in ``sudo raftkit storage skip``, let the node's user have it."""
    if sys.platform != "win32" and os.geteuid() == 0:
        with suppress(OSError):  # some file systems have no owners
            folder = path.parent.stat()
            os.chown(path, folder.st_uid, folder.st_gid, follow_symlinks=False)


class SegmentFiles:
    """A new segment is filled with zeros, so that syncing a record changes no metadata and needs no free space. The
    next segment, the *spare*, is filled in a thread while records are written to the current one. The spare only saves
    time: if it cannot be made, the segment is filled when it is needed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._filler: Thread | None = None
        self._spare_bytes = 0

    def path(self, number: int) -> Path:
        return self._folder / f"{number:08}.seg"

    def numbers(self) -> list[int]:
        """The numbers of the segment files that exist."""
        return sorted(int(found[1]) for name in os.listdir(self._folder) if (found := _SEGMENT_NAME.fullmatch(name)))

    def scratch_files(self) -> list[Path]:
        """The files that a crash has left while the manifest or a segment was replaced."""
        return [*self._folder.glob(".manifest.*"), *self._folder.glob(".*.seg.*")]

    def has_room(self) -> bool:
        """Whether the smallest segment fits on the disk with a wide margin."""
        return self._affordable_bytes() >= SEGMENT_BYTES_MIN

    def can_shrink(self, size_bytes: int) -> bool:
        """Whether a segment can be smaller than ``size_bytes``."""
        return size_bytes > SEGMENT_BYTES_MIN

    def prepare(self, number: int, previous_bytes: int) -> None:
        """Begin to fill the spare, unless that has begun already."""
        if self._filler is None:
            # A pool that cannot start its thread keeps the job, and would blank the segment when it is in use.
            filler = Thread(
                target=self._fill_spare, args=(number, previous_bytes), name="raftkit-segments-spare", daemon=True
            )
            with suppress(RuntimeError):  # the system has no thread left, or the interpreter is ending
                filler.start()
                self._filler = filler

    def take(self, number: int, previous_bytes: int, needed_bytes: int) -> int:
        """Make the file ``number`` a durable blank segment of at least ``needed_bytes``, and return its size."""
        size = self._finish_spare()
        is_usable = size >= needed_bytes and self.path(number).exists()
        return size if is_usable else self._fill(number, previous_bytes, needed_bytes)

    def discard_spare(self, number: int) -> None:
        if self._finish_spare():
            self.path(number).unlink(missing_ok=True)

    def close(self) -> None:
        self._finish_spare()

    def _fill_spare(self, number: int, previous_bytes: int) -> None:
        with suppress(OSError):
            self._spare_bytes = self._fill(number, previous_bytes, 0)

    def _finish_spare(self) -> int:
        """Wait for the spare, forget it, and return its size; 0 if there is none."""
        if self._filler is not None:
            self._filler.join()
            self._filler = None
        size, self._spare_bytes = self._spare_bytes, 0
        return size

    def _affordable_bytes(self) -> int:
        with suppress(OSError):
            if (usage := shutil.disk_usage(self._folder)).total:  # some file systems report a size of 0
                return min(int(usage.free * FREE_SHARE_MAX), SEGMENT_BYTES_MAX)
        return SEGMENT_BYTES_MAX

    def _fill(self, number: int, previous_bytes: int, needed_bytes: int) -> int:
        size = max(min(2 * previous_bytes, self._affordable_bytes()), SEGMENT_BYTES_MIN, needed_bytes)
        size += -size % SEGMENT_BYTES_MIN
        path = self.path(number)
        zeros = bytes(min(size, _ZEROS_BYTES))
        descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            try:
                for offset in range(0, size, len(zeros)):
                    write_at(descriptor, zeros[: size - offset], offset)
                sync_file(descriptor)
            finally:
                os.close(descriptor)
            give_to_folder_owner(path)
            sync_folder(self._folder)
        except OSError:
            path.unlink(missing_ok=True)
            raise
        return size
