"""A snapshot format for a state that is a folder of files, such as a checkpoint of RocksDB.

It consists of the rows of ``storage/rows.py``. A row is ``["folder", name]``, ``["file", name]``, or the next bytes of
the last file. A name is relative, has ``/`` between its parts, and comes after the name of its folder.
"""

import os
import shutil
import stat
import sys
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeAlias

from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.rows import RowSnapshot, decode_rows
from raftkit_core.util.durable_files import open_file, sync_file, sync_folder, write_at

_PIECE_BYTES = 256 * 1024
_Row: TypeAlias = tuple[Literal["folder", "file"], str] | bytes


class FolderSnapshot(AsyncIterator[bytes]):
    """The chunks of a snapshot that consists of the files below ``folder``, for ``RaftStateMachine.snapshot`` to
    return.

    Nothing may change ``folder`` any more, and it must have no symbolic links. It is read in other threads, and
    ``guard`` translates their errors. **The folder is removed** when the snapshot is read, closed or dropped. A crash
    leaves it behind, so remove old ones in ``open``.
    """

    def __init__(self, folder: Path, guard: StoreGuard) -> None:
        rows = _rows_of(folder, "")

        def release() -> None:
            rows.close()
            shutil.rmtree(folder, ignore_errors=True)

        self._rows = RowSnapshot(rows, guard, release)

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._rows)
        except StorageError:
            await self.aclose()  # or a further read would end the snapshot as if it were whole
            raise

    def close(self) -> None:
        """Remove the folder, unless that was done. It blocks. A later read of further files raises StorageError."""
        self._rows.close()

    async def aclose(self) -> None:
        await in_thread(self.close)


def _rows_of(folder: Path, prefix: str) -> Generator[_Row]:
    for path in sorted(folder.iterdir()):
        name = prefix + path.name
        mode = path.lstat().st_mode
        if not _is_plain(path.name) or not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            raise StorageError(
                f"{str(path)!r} cannot be part of a snapshot, which has only files and folders with plain names",
                subject="snapshot",
                verb="write",
            )
        if stat.S_ISDIR(mode):
            yield "folder", name
            yield from _rows_of(path, f"{name}/")
        else:
            yield "file", name
            yield from _pieces_of(path)


def _pieces_of(path: Path) -> Iterator[bytes]:
    with open(open_file(path, os.O_RDONLY), "rb", buffering=0) as file:
        while piece := file.read(_PIECE_BYTES):
            yield piece


def _is_plain(part: str) -> bool:
    """Whether ``part`` can only mean an entry of the folder that it is joined to."""
    if sys.platform == "win32" and (":" in part or part.endswith((".", " "))):
        return False
    return part not in ("", ".", "..") and part.isprintable() and "\\" not in part


async def restore_folder(chunks: AsyncIterator[bytes], folder: Path, guard: StoreGuard) -> None:
    """Write the files of a :class:`FolderSnapshot` into ``folder``, which must not exist yet, in a folder that does.

    Everything is synced when it returns. If it fails or is cancelled, it leaves nothing. It writes nothing outside
    ``folder``, whatever the snapshot says. ``guard`` translates the errors of the disk.

    Raises: StorageCorrupt; StorageError; whatever ``chunks`` raises.
    """
    writer = _FolderWriter(folder, guard)
    try:
        await in_thread(writer.begin)
        async for rows in decode_rows(chunks, _Row):
            await in_thread(writer.write, rows)
        await in_thread(writer.finish)
    except BaseException:
        await in_thread(writer.discard)
        raise


class _FolderWriter:
    """Its methods block."""

    def __init__(self, root: Path, guard: StoreGuard) -> None:
        self._root = root
        self._guard = guard
        self._folders: set[str] = set()
        """The names of the folders that it has created; the root has the empty one."""
        self._file: int | None = None
        self._offset = 0

    def begin(self) -> None:
        with self._guard.translating("write"):
            self._root.mkdir(mode=0o700)
        self._folders.add("")

    def write(self, rows: list[_Row]) -> None:
        with self._guard.translating("write"):
            for row in rows:
                if not isinstance(row, bytes):
                    self._end_file()
                    self._create(*row)
                elif self._file is None:
                    raise _refusal("has bytes that belong to no file")
                else:
                    write_at(self._file, row, self._offset)
                    self._offset += len(row)

    def _create(self, kind: str, name: str) -> None:
        if not all(map(_is_plain, name.split("/"))) or name.rpartition("/")[0] not in self._folders:
            raise _refusal(f"names {name!r:.200}, which is not in one of its folders")
        try:
            if kind == "folder":
                (self._root / name).mkdir(mode=0o700)
                self._folders.add(name)
            else:
                self._file = open_file(self._root / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
                self._offset = 0
        except FileExistsError:
            raise _refusal(f"names {name!r:.200} twice") from None

    def _end_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            try:
                sync_file(file)
            finally:
                os.close(file)

    def finish(self) -> None:
        with self._guard.translating("write"):
            self._end_file()
            for name in sorted(self._folders):
                sync_folder(self._root / name)
            sync_folder(self._root.parent)

    def discard(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                os.close(self._file)
        if self._folders:
            shutil.rmtree(self._root, ignore_errors=True)


def _refusal(what: str) -> StorageCorrupt:
    return StorageCorrupt(f"the snapshot {what}", subject="snapshot", verb="read")


__all__ = ["FolderSnapshot", "restore_folder"]
