"""A locked file in the node's folder, whose lock ends with the process.

After a crash, being able to take the lock proves that the process which had the Redis store open has ended, even in a
new container, where a process id proves nothing. This works only with the same folder on a machine that was not
restarted since.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftkit_core.util.forks import close_in_children


class ProcessLock:
    """A lock on the file ``path``, which is created if needed. Taking it proves that its previous holder has ended.

    It serves only as that proof: failing to take it does not by itself keep a process from opening the store.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd = -1

    def take(self) -> str:
        """Lock the file, and return an id that identifies it on this machine. Returns "" if the file cannot be locked,
        for example because another process has locked it."""
        try:
            import fcntl
        except ImportError:  # Windows
            return ""
        close_in_children(self)
        try:
            self._fd = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            found = os.fstat(self._fd)
        except OSError:
            self.release()
            return ""
        return f"{found.st_dev}:{found.st_ino}"

    def release(self) -> None:
        """Release the lock. Idempotent. The file is not deleted, because a recreated file would have another id and
        could not prove that a former holder has ended."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def close_in_child(self) -> None:
        self.release()
