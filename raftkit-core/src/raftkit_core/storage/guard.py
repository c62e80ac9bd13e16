"""Turns the errors of the operating system and of database drivers into raftkit's, and ends a handle whose write has
failed."""

import errno
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeGuard

import msgspec

from raftkit_core.errors import Fatal, StorageCorrupt, StorageError, StorageFull, StorageLocked, rejoin_hint
from raftkit_core.util.shell_words import shell_word
from raftkit_core.util.shortage import is_shortage

REBUILD_HINT = "see whether the snapshot and the log can rebuild the state: raftkit storage verify"


class StoreGuard:
    """Wraps the calls that one handle makes to its files or its database.

    ``location`` appears in messages, so it must not contain a password. ``subject`` says what is stored there, such as
    ``log`` or ``state machine``. ``OSError`` and ``sqlite3.Error`` are always translated. ``driver_errors`` adds the
    exception classes of another driver. All other exceptions pass unchanged.
    """

    def __init__(self, location: Path | str, *, subject: str, driver_errors: tuple[type[Exception], ...] = ()) -> None:
        self.location = location
        self.subject = subject
        self.failure: BaseException | None = None
        """The error of the first failed write."""
        self._driver_errors = driver_errors

    @contextmanager
    def translating(self, verb: str) -> Iterator[None]:
        """Pass the errors of the block through :func:`translate_error`. ``verb`` says what the block does, such as
        ``open`` or ``read``. Stored bytes that msgspec cannot decode raise StorageCorrupt."""
        try:
            yield
        except Exception as error:
            if isinstance(error, msgspec.DecodeError) and verb != "write":
                raise malformed_error(self.location, subject=self.subject, verb=verb, what=str(error)) from error
            if not isinstance(error, (OSError, *self._driver_errors)) and not _is_from_sqlite(error):
                raise
            raise translate_error(error, self.location, subject=self.subject, verb=verb) from error

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Like :meth:`translating`, for a write. If the block ends with any exception, every later one raises
        StorageError without running, because a disk may report success after it has lost a write."""
        self.check_writable()
        try:
            with self.translating("write"):
                yield
        except BaseException as error:
            self.failure = error
            raise

    def check_writable(self) -> None:
        """Raises: StorageError, of the same class as ``failure``, if a write has failed."""
        if self.failure is not None:
            kind = type(self.failure) if isinstance(self.failure, StorageError) else StorageError
            cause = str(self.failure) or type(self.failure).__name__
            error = kind(
                f"{self.location}: an earlier write failed, nothing more is written: {cause}",
                subject=getattr(self.failure, "subject", self.subject),
                hint=getattr(self.failure, "hint", None),
            )
            error.is_damage = getattr(self.failure, "is_damage", False)
            error._raftkit_reason = getattr(self.failure, "_raftkit_reason", None)
            raise error from self.failure


def translate_error(error: Exception, location: Path | str, *, subject: str, verb: str) -> StorageError:
    """Return the typed error, with a hint, for an error of the operating system or a database driver. It recognises a
    full disk, missing rights, and the result codes of ``sqlite3``."""
    if isinstance(error, StorageError):
        return error
    name = str(getattr(error, "sqlite_errorname", type(error).__name__))
    reason = f"{getattr(error, 'strerror', None) or error} ({name})"
    text = f"{location}: cannot {verb} the {subject}: {reason}"
    # The name of an extended result code, such as SQLITE_IOERR_FSYNC, begins with the name of its primary code.
    cause = error.errno if isinstance(error, OSError) else "_".join(name.split("_")[:2])
    if cause in (errno.ENOSPC, errno.EDQUOT, "SQLITE_FULL"):
        hint = f"free space on the disk of {location}, or inodes if df -i shows none, then restart the node"
        return StorageFull(text, subject=subject, verb=verb, hint=hint)
    if cause in ("SQLITE_CORRUPT", "SQLITE_NOTADB") or name == "SQLITE_IOERR_SHORT_READ":  # the latter: a cut file
        return damage_error(location, subject=subject, verb=verb, what=reason)
    if cause in ("SQLITE_BUSY", "SQLITE_LOCKED"):
        return StorageLocked(
            f"{location} is locked: it is held by another SQLite connection that is not a raftkit node",
            subject=subject,
            verb=verb,
            hint=f"close the program that has it open; find it with: fuser {shell_word(location)}",
        )
    if is_shortage(error):
        hint = "raise the process's limit of memory or open files, then restart the node"
    elif cause in _NO_ACCESS:
        hint = f"check that this user may write {location} and its folder"
    elif cause in (errno.EIO, errno.EFBIG, "SQLITE_IOERR"):
        hint = "look at the system log for disk errors and limits, then restart the node"
    elif cause in ("SQLITE_ERROR", "SQLITE_CONSTRAINT"):
        hint = "if the adapter is your own, fix its SQL: a restart alone would meet the same error"
    else:
        hint = "check the disk or server that holds it, then restart the node"
    return StorageError(text, subject=subject, verb=verb, hint=hint)


def damage_error(location: Path | str, *, subject: str, verb: str, what: str) -> StorageCorrupt:
    """Return the error, with advice, for a failed checksum or a file that is cut or missing. ``what`` describes the
    damage. With ``rejoin_after_damage``, a node that meets this error at its start may set its data aside."""
    error = malformed_error(location, subject=subject, verb=verb, what=what)
    error.is_damage = True
    return error


def malformed_error(location: Path | str, *, subject: str, verb: str, what: str) -> StorageCorrupt:
    """Return the error for data that may be as it was written, but that this code cannot use."""
    return StorageCorrupt(
        f"{location}: the {subject} is damaged: {what}",
        subject=subject,
        verb=verb,
        hint=rejoin_hint(),
    )


def damage_behind(error: BaseException) -> StorageError | None:
    """The damage that ``error`` is, or that has made a state machine fail with it."""
    found = error.__cause__ if isinstance(error, Fatal) else error
    return found if isinstance(found, StorageError) and found.is_damage else None


def may_return(error: BaseException | None) -> TypeGuard[StorageError]:
    """Whether a server lacks data that it had confirmed, and its adapter can go on if all of that comes back."""
    return isinstance(error, StorageError) and error.is_damage and error.reason == "data_missing"


def is_unreadable(error: BaseException) -> TypeGuard[StorageError]:
    """Whether a read has failed because of the stored bytes or a bad sector, so that rewriting them may help."""
    is_bad_sector = isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EIO
    return isinstance(error, StorageCorrupt) or (isinstance(error, StorageError) and (error.is_damage or is_bad_sector))


def lacks_files(error: BaseException) -> bool:
    """Whether a storage has failed only because no more files can be opened. That puts no data in doubt."""
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in (errno.EMFILE, errno.ENFILE)


def _is_from_sqlite(error: Exception) -> bool:
    """Does not import sqlite3, which some builds of Python lack."""
    return isinstance(error, getattr(sys.modules.get("sqlite3"), "Error", ()))


_NO_ACCESS = {
    *(errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT, errno.ENOTDIR, errno.EEXIST),
    *("SQLITE_CANTOPEN", "SQLITE_READONLY", "SQLITE_PERM"),
}

__all__ = ["StoreGuard", "damage_error", "translate_error"]
