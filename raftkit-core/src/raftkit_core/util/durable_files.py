"""Writes files that survive a power loss, on every supported system.

A file's content is durable after :func:`sync_file`, its name after :func:`sync_folder`. :func:`write_durably` does both
for a small file. All functions block and raise OSError.
"""

import errno
import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

if sys.platform != "win32":
    import fcntl

    _FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    """The fcntl command that also flushes the drive's cache. It exists only on macOS, where fsync leaves data in that
    cache."""

_REPLACE_RETRIES = 200 if sys.platform == "win32" else 0
_NO_FULL_SYNC = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
"""Errors of file systems without F_FULLFSYNC, such as network file systems."""
_ACL = "system.posix_acl_access"
_LINKS_MAX = 40


def open_file(path: Path, flags: int) -> int:
    """As os.open, but never follows a link or translates line ends. A new file has mode 0600."""
    return os.open(path, flags | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0), 0o600)


def open_replaceable(path: Path) -> int:
    """Open a file for reading, so that it can be replaced or deleted meanwhile. On Windows that takes a copy."""
    descriptor = open_file(path, os.O_RDONLY)
    if sys.platform == "win32":
        with open(descriptor, "rb") as original, tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(original, copy)
            descriptor = os.dup(copy.fileno())
    return descriptor


def replace_file(source: Path, target: Path) -> None:
    """As os.replace. Windows refuses that while anybody looks at either file, as a virus scanner or a ``stat`` does,
    so there it is retried for a moment."""
    for _ in range(_REPLACE_RETRIES):
        with suppress(PermissionError):
            source.replace(target)
            return
        time.sleep(0.01)
    source.replace(target)


def sync_file(descriptor: int) -> None:
    """Wait until the file's content is on the disk."""
    if not _full_sync(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """As :func:`sync_file`, but the file's modification time may be lost."""
    if _full_sync(descriptor):
        return
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def _full_sync(descriptor: int) -> bool:
    if sys.platform != "win32" and _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
            return True
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
    return False


def sync_folder(folder: Path) -> None:
    """Make new names, renames and deletions in ``folder`` durable. Does nothing on Windows, which cannot sync a
    folder."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def make_durable_folder(folder: Path) -> None:
    """Create ``folder`` and its missing parents. Only ``folder`` itself gets mode 0700.

    Its path and the names in it are durable afterwards, even if a killed process has made them and not synced them.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder = folder.resolve()
    for path in (folder, *folder.parents):
        if os.access(path, os.W_OK):  # otherwise this user has made no name in it
            with suppress(PermissionError):  # a parent may be unreadable
                sync_folder(path)
        if os.path.ismount(path):
            break


def follow_own_links(path: Path) -> Path:
    """Follow ``path`` while it is a symbolic link of root or of this user, into a folder that this user may change.

    Another user's link is never followed, because with it that user would choose which file root replaces.
    """
    trusted = {0}
    if sys.platform != "win32":
        trusted.add(os.geteuid())
    for _ in range(_LINKS_MAX):
        try:
            text, owners = _read_link(path)
        except OSError:  # it is not a link
            break
        target = path.parent / text
        if not owners <= trusted or not os.access(target.parent, os.W_OK):
            break
        path = target
    return path


def _read_link(path: Path) -> tuple[str, set[int]]:
    """Return the text of a link, and the users who may have chosen it."""
    if sys.platform == "linux":
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            return os.readlink("", dir_fd=descriptor), {os.fstat(descriptor).st_uid}
        finally:
            os.close(descriptor)
    else:  # the folder's owner can exchange the link between two calls
        return os.readlink(path), {path.lstat().st_uid, path.parent.stat().st_uid}


def _keep_all_readers(path: Path, replacement: int) -> None:
    """Copy the owner, the group and the read permissions of ``path``, as far as this user may."""
    if sys.platform != "win32":
        with suppress(OSError):  # the file is new, or its file system has no owners
            old = path.stat()
            with suppress(PermissionError):
                os.fchown(replacement, old.st_uid if os.geteuid() == 0 else -1, old.st_gid)
            if os.fstat(replacement).st_gid == old.st_gid or old.st_mode & stat.S_IROTH:  # no other group gains access
                _copy_acl(path, replacement)
                os.fchmod(replacement, 0o600 | old.st_mode & (stat.S_IRGRP | stat.S_IROTH))


def _copy_acl(path: Path, replacement: int) -> None:
    if sys.platform == "linux":
        with suppress(OSError):  # it has inherited none from its folder
            os.removexattr(replacement, _ACL)
        with suppress(OSError):  # the old file has none
            os.setxattr(replacement, _ACL, os.getxattr(path, _ACL))


def _keep_owner(path: Path, replacement: int) -> None:
    """If root replaces a file, the user or group that could read it still can."""
    if sys.platform != "win32" and os.geteuid() == 0:
        with suppress(OSError):  # the file is new, or its file system has no owners
            if stat.S_ISREG((old := os.lstat(path)).st_mode) and (old.st_uid or old.st_gid):
                os.fchown(replacement, old.st_uid, old.st_gid)
                if old.st_uid == 0:
                    os.fchmod(replacement, 0o600 | old.st_mode & stat.S_IRGRP)


def write_durably(path: Path, content: bytes) -> None:
    """Replace the content of ``path``, with mode 0600. Readers see the old or the new content, never a mix, even after
    a power loss."""
    _replace_content(path, content, _keep_owner)


def write_for_same_readers(path: Path, content: bytes) -> None:
    """As :func:`write_durably`, for content that is not secret: whoever could read the old file can read the new one.
    Only root can keep another user as the owner, or a group that it is not in."""
    _replace_content(path, content, _keep_all_readers)


def _replace_content(path: Path, content: bytes, set_access: Callable[[Path, int], None]) -> None:
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    scratch = Path(name)
    try:
        try:
            set_access(path, descriptor)
            write_at(descriptor, content, 0)
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        replace_file(scratch, path)
    except BaseException:
        scratch.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def drop_cache(descriptor: int, offset: int = 0, size: int = 0) -> None:
    """Let the next read of this range come from the disk, where the system allows that. Size 0 means to the end."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read at most ``size`` bytes from ``offset``. On Windows this moves the file position: use one thread at a
    time."""
    if sys.platform != "win32" and hasattr(os, "pread"):
        return os.pread(descriptor, size, offset)
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.read(descriptor, size)


def write_at(descriptor: int, data: bytes | bytearray, offset: int) -> None:
    """Write all of ``data`` at ``offset``. On Windows this moves the file position: use one thread at a time."""
    view = memoryview(data)
    while view:
        if hasattr(os, "pwrite"):
            written = os.pwrite(descriptor, view, offset)
        else:
            os.lseek(descriptor, offset, os.SEEK_SET)
            written = os.write(descriptor, view)
        offset += written
        view = view[written:]


__all__ = [
    "drop_cache",
    "make_durable_folder",
    "open_file",
    "read_at",
    "replace_file",
    "sync_data",
    "sync_folder",
    "write_at",
    "write_durably",
]
