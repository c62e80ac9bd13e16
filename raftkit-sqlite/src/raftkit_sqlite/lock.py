"""Locks a database file with an OS lock on a small file beside it. That lock file also records the holder, the process
that has the lock.

The kernel releases the lock when the holder ends for any reason, so there are no stale locks. The lock file is not
deleted on release, unless it was just created and the store then failed to open.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from raftkit_core.errors import StorageError, StorageLocked
from raftkit_core.types.ids import NodeId
from raftkit_core.util.durable_files import sync_data
from raftkit_core.util.forks import close_in_children
from raftkit_sqlite.wal import WalLength

LOCK_SUFFIX = ".lock"
NAME_WAIT_S = 0.2
"""Seconds that a process which failed to get the lock waits for the winning process to write its name into the lock
file."""
_LOCK_BYTE = 1 << 30
"""On Windows a locked byte cannot be read, so lock one far behind the holder's name."""
_RECORD_BYTES = 512
"""The record is padded to one sector, so that an update is atomic and does not change the file's size."""


class Holder(msgspec.Struct, frozen=True):
    """The contents of the lock file: the process that has the lock, and what it recorded about SQLite's write-ahead
    log.

    ``wal``: confirmed writes are in the write-ahead log, so that file must exist. ``synced``: every transaction in it
    was synced before the next began, so that damage can be distinguished from an interrupted write. ``length``: the
    file was at least this long.
    """

    node: NodeId
    pid: int
    host: str
    wal: bool = False
    synced: bool = False
    length: WalLength = WalLength()

    def __str__(self) -> str:
        return f"node {self.node}, process {self.pid} on {self.host}"


class FileLock:
    """An exclusive lock on ``path``, held until :meth:`release` or the end of the process."""

    def __init__(self, path: Path) -> None:
        self._path = path.with_name(path.name + LOCK_SUFFIX)
        self._store = path
        self._fd: int | None = None
        self._holder: Holder | None = None
        self._is_new = False

    @property
    def expects_wal(self) -> bool:
        """Whether the process that last had the lock recorded that SQLite's write-ahead log contains confirmed
        writes."""
        return self._holder is not None and self._holder.wal

    @property
    def expects_synced_wal(self) -> bool:
        """Whether every transaction in SQLite's write-ahead log was synced before the next began."""
        return self._holder is not None and self._holder.synced

    @property
    def expected_length(self) -> WalLength:
        """The length of SQLite's write-ahead log as last recorded in the lock file. A shorter log may have lost
        writes."""
        return WalLength() if self._holder is None else self._holder.length

    def expect_wal(self, expected: bool, *, synced: bool = False) -> None:
        """Record durably whether the next process to take the lock must find a write-ahead log, even after a crash.

        If the record cannot be written, the next holder expects no write-ahead log, so that a healthy store is never
        refused.
        """
        if self._fd is None or self._holder is None or (self._holder.wal, self._holder.synced) == (expected, synced):
            return
        length = self._holder.length if expected else WalLength()
        self._record(self._fd, msgspec.structs.replace(self._holder, wal=expected, synced=synced, length=length))
        with suppress(OSError):
            sync_data(self._fd)

    def expect_length(self, length: WalLength) -> None:
        """Record the synced length of the write-ahead log.

        The lock file is not synced here. After a power loss it may contain an earlier length, which is harmless,
        because the write-ahead log passes the check against that length too.
        """
        if self._fd is not None and self._holder is not None:
            self._record(self._fd, msgspec.structs.replace(self._holder, length=length))

    def _record(self, fd: int, holder: Holder) -> None:
        self._holder = holder
        try:
            _overwrite(fd, holder)
        except OSError:
            with suppress(OSError):
                os.ftruncate(fd, 0)

    def acquire(self, node_id: NodeId) -> None:
        """Take the lock or fail, without waiting.

        Raises: StorageLocked (naming the holder), StorageError (the file cannot be created).
        """
        close_in_children(self)
        fd = self._fd = self._locked_file(node_id)
        before = _read_holder(fd)
        self._holder = Holder(
            node=node_id,
            pid=os.getpid(),
            host=socket.gethostname(),
            wal=before is not None and before.wal,
            synced=before is not None and before.synced,
            length=WalLength() if before is None else before.length,
        )
        try:
            _overwrite(fd, self._holder)
        except OSError as error:  # for example a full disk: the lock is taken, but the holder's name cannot be written
            self.release()
            raise StorageError(f"cannot write the lock file {self._path}: {error.strerror}", verb="open") from error

    def _locked_file(self, node_id: NodeId) -> int:
        while True:
            try:
                self._is_new = not self._path.exists()
                fd = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
            except OSError as error:
                raise StorageError(
                    f"cannot create the lock file {self._path}: {error.strerror or error}",
                    verb="open",
                    hint=f"check that {self._path.parent} exists and that this user may write there",
                ) from error
            try:
                _lock(fd)
            except OSError as error:
                try:
                    raise self._refusal(fd, node_id) from error
                finally:
                    os.close(fd)
            if _is_file_at(fd, self._path):
                return fd
            os.close(fd)  # another process has removed this file meanwhile

    def release(self, *, withdraw: bool = False) -> None:
        """Release the lock. Idempotent. ``withdraw`` also removes the lock file if this lock created it."""
        fd, self._fd = self._fd, None
        if fd is None:
            return
        try:
            if withdraw and self._is_new:
                with suppress(OSError):  # Windows cannot remove an open file
                    self._path.unlink()
            if not self.expects_wal:
                os.ftruncate(fd, 0)
        finally:
            self._holder = None
            _unlock(fd)
            os.close(fd)

    def close_in_child(self) -> None:
        """Close the lock file in a forked child, without unlocking it. The child shares the parent's lock, so unlocking
        would unlock the parent's store."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)

    def _refusal(self, fd: int, node_id: NodeId) -> StorageLocked:
        deadline = time.monotonic() + NAME_WAIT_S
        while (holder := _read_holder(fd)) is None and time.monotonic() < deadline:
            time.sleep(0.01)
        if holder is None:
            return StorageLocked(
                f"{self._store} is held by an unknown process",
                verb="open",
                hint=f"find it with: fuser {self._path}",
            )
        living = _processes_with(self._path) if holder.host == socket.gethostname() else set()
        if holder.pid not in living and living - {os.getpid()}:
            named = " ".join(map(str, sorted(living - {os.getpid()})))
            return StorageLocked(
                f"{self._store} is held by process {named}, a child of {holder}, which has ended",
                verb="open",
                hint=f"stop that process (kill {named})",
            )
        service = _service_of(holder.pid) if holder.pid in living else None
        # Do not suggest stopping a service that also runs this process, such as a CI runner: it is not the node's own
        # service.
        is_own = service in (None, _service_of(os.getpid()))
        command = f"kill {holder.pid} on {holder.host}" if is_own else f"systemctl stop {service}"
        another = "" if holder.node == node_id else ", or give this node a data folder of its own"
        return StorageLocked(
            f"{self._store} is held by {holder}", verb="open", hint=f"stop that process first ({command}){another}"
        )


def _read_holder(fd: int) -> Holder | None:
    try:
        os.lseek(fd, 0, os.SEEK_SET)
        return msgspec.json.decode(os.read(fd, 4096), type=Holder)
    except (OSError, ValueError, RecursionError):
        return None


def _service_of(pid: int) -> str | None:
    """The systemd service that runs a process of this machine; None if there is none, or it is unknown."""
    try:
        return service_in(Path(f"/proc/{pid}/cgroup").read_text())
    except (OSError, ValueError):
        return None


def service_in(cgroups: str) -> str | None:
    """Return the name of the systemd system service in ``cgroups``, the text of ``/proc/PID/cgroup``, or None."""
    found = _SERVICE.search(cgroups)
    return None if found is None else found[1]


_SERVICE = re.compile(r":/system\.slice/(?:[^/\n]+\.slice/)*([^/\n]+)\.service$", re.MULTILINE)


def _is_file_at(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


def _processes_with(path: Path) -> set[int]:
    """Processes that have ``path`` open and are visible to this user. Works only on Linux."""
    target = str(path.resolve())
    found: set[int] = set()
    for link in Path("/proc").glob("[0-9]*/fd/*"):
        with suppress(OSError):
            if os.readlink(link) == target:
                found.add(int(link.parts[2]))
    return found


def _overwrite(fd: int, holder: Holder) -> None:
    content = msgspec.json.encode(holder).ljust(_RECORD_BYTES)
    os.lseek(fd, 0, os.SEEK_SET)
    os.write(fd, content)
    os.ftruncate(fd, len(content))


if sys.platform == "win32":
    import msvcrt

    def _lock(fd: int) -> None:
        os.lseek(fd, _LOCK_BYTE, os.SEEK_SET)
        msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)

    def _unlock(fd: int) -> None:
        os.lseek(fd, _LOCK_BYTE, os.SEEK_SET)
        msvcrt.locking(fd, msvcrt.LK_UNLCK, 1)

else:
    import fcntl

    def _lock(fd: int) -> None:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _unlock(fd: int) -> None:
        fcntl.flock(fd, fcntl.LOCK_UN)
