"""A locked file in the node's folder, whose lock ends with the process.

After a crash, being able to take the lock proves that the process which had the Redis store open has ended, even in a
new container, where a process id proves nothing. This works only with the same folder on a machine that was not
restarted since.
"""

import os

from raftkit_core.errors import StorageError, StorageLocked
from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.ids import NodeId


class ProcessLock(StoreLock):
    """Taking this lock proves that its previous holder has ended. It serves only as that proof: failing to take it does
    not by itself keep a process from opening the store."""

    is_busy = False
    """Whether :meth:`take` has found the file locked, which proves that its holder still runs."""

    def take(self, node_id: NodeId) -> str:
        """Lock the file, and return an id that identifies it on this machine. Returns "" if the file cannot be locked,
        for example because another process has locked it."""
        try:
            self.acquire(node_id)
        except StorageError as error:
            self.is_busy = isinstance(error, StorageLocked)
            return ""
        assert self.descriptor is not None, "the lock is held"
        found = os.fstat(self.descriptor)
        return f"{found.st_dev}:{found.st_ino}"
