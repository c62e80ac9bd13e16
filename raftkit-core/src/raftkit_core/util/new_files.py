"""Writes files that get their name only when they are complete, such as backups."""

import asyncio
import contextlib
import errno
import hashlib
import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import TracebackType
from typing import IO, Self

from raftkit_core.errors import StorageError
from raftkit_core.util.durable_files import sync_file, sync_folder
from raftkit_core.util.loop_thread import start_in_thread
from raftkit_core.util.tasks import clean_up
from raftkit_core.util.timeouts import CLOSE_SECONDS, bounded


def rename_without_overwriting(source: Path, target: Path) -> None:
    """Raises: FileExistsError, OSError."""
    try:
        os.link(source, target)
        source.unlink()
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK):
            raise
        # The disk has no hard links, like many removable ones. Reserving the name with an empty file would leave that
        # file after a power cut, where it passes for a backup.
        if os.path.lexists(target):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target)) from None
        source.rename(target)


def sync_backup_folder(folder: Path) -> None:
    """As ``sync_folder``, but accept a file system that cannot sync a folder, as some network shares cannot."""
    try:
        sync_folder(folder)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise


class NewFile:
    """A file that gets its name only when it is complete and durable. Never overwrites another file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._scratch: Path
        self._handle: IO[bytes] | None = None
        self.size_bytes = 0

    def __enter__(self) -> Self:
        if self.path.exists():
            raise StorageError(
                f"{self.path} exists already: nothing is overwritten",
                subject="file",
                verb="write",
                hint="name another file, or move that one away",
            )
        with translated(self.path, "write"):
            descriptor, name = tempfile.mkstemp(".tmp", f".{self.path.name}.", self.path.parent)
            self._handle, self._scratch = os.fdopen(descriptor, "wb"), Path(name)
        return self

    def write(self, data: bytes) -> None:
        assert self._handle is not None, "write only inside the with block"
        with translated(self.path, "write"):
            self._handle.write(data)
        self.size_bytes += len(data)

    def written(self) -> Path:
        """The temporary file with all bytes so far, for checking it before :meth:`finish`."""
        assert self._handle is not None, "only inside the with block"
        with translated(self.path, "write"):
            self._handle.flush()
        return self._scratch

    def finish(self) -> None:
        """Make the file durable, then give it its name."""
        assert self._handle is not None, "finish only inside the with block"
        with translated(self.path, "write"):
            self._handle.flush()
            sync_file(self._handle.fileno())
            self._handle.close()
            rename_without_overwriting(self._scratch, self.path)
            sync_backup_folder(self.path.parent)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._handle is not None and not self._handle.closed:
            # On a full disk closing fails too, and the temporary file must still be deleted.
            with contextlib.suppress(OSError):
                self._handle.close()
        with contextlib.suppress(FileNotFoundError):
            self._scratch.unlink()


@contextlib.asynccontextmanager
async def new_file_in_thread(path: Path) -> AsyncIterator[NewFile]:
    """A :class:`NewFile` that is opened and closed in a thread, because its folder may hang, as a network share can."""
    new = NewFile(path)
    opening = start_in_thread(new.__enter__)

    async def close() -> None:
        with contextlib.suppress(StorageError):
            await opening
            await start_in_thread(new.__exit__, None, None, None)

    try:
        yield await asyncio.shield(opening)
    finally:
        await clean_up(bounded(close(), CLOSE_SECONDS, f"closing {path}"))


@contextlib.contextmanager
def translated(path: Path, verb: str) -> Iterator[None]:
    """Turn an OSError into a StorageError."""
    try:
        yield
    except OSError as error:
        raise StorageError(
            f"cannot {verb} {path}: {error.strerror or error}",
            subject="file",
            verb=verb,
            hint="check the path, its permissions and the space on its disk",
        ) from error


class HashedFile(NewFile):
    """A new file with the digest of the bytes written so far."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._digest = hashlib.sha256()

    def write(self, data: bytes) -> None:
        super().write(data)
        self._digest.update(data)

    @property
    def sha256(self) -> str:
        return self._digest.hexdigest()

    def running_digest(self) -> bytes:
        return self._digest.digest()
