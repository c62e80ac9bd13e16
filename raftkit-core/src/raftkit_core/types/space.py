"""A node's disk space and quota, and the optional adapter methods for monitoring and freeing space."""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from raftkit_core.types.units import human_bytes

WARNING_SHARE = 0.1
WARNING_BYTES_MAX = 10 * 1024**3
"""A node warns when the spare space is below both ``WARNING_SHARE`` of its disk or quota and ``WARNING_BYTES_MAX``."""
WARNING_INODES = 16
"""A node warns when its disk can hold fewer new files. It needs a few for the next segment and the next snapshot."""


class UsesDisk:
    """Optional methods of storages and state machines that keep files on the node's host."""

    def local_folder(self) -> Path | None:
        """The folder with the files of the opened adapter. The node watches the free space of its disk."""
        return None

    def local_files(self) -> Sequence[Path]:
        """A few files in :meth:`local_folder` that the next ``open`` needs. The node checks about once a second that
        they exist. Must do no IO.

        A rejoin moves these files aside. If the adapter's ``StoreLock`` locks a folder that contains them, it moves
        that whole folder."""
        return ()

    async def release_disk_space(self) -> None:
        """Return the space of deleted data to the file system. Called on a nearly full disk; writes continue."""

    async def scrub(self) -> bool:
        """Rewrite the stored data so that nothing purged or deleted is left in it, and return True. The default returns
        False. ``raftkit storage scrub`` calls it on the opened adapter of a stopped node. A crash must lose nothing."""
        return False


class Space(msgspec.Struct, frozen=True, kw_only=True):
    """The disk space and state size of one node in bytes; a field is None if its value is unknown.

    ``needed_bytes`` must stay free: the configured reserve (``disk_reserve_bytes``) plus room for the next snapshot,
    and with ``sqlite-kv`` for a mass delete. ``free_bytes`` includes what a running build of a snapshot will give back.
    ``state_bytes`` is the size of the state machine's data, and ``quota_bytes`` its limit.
    """

    free_bytes: int | None = None
    total_bytes: int | None = None
    needed_bytes: int = 0
    state_bytes: int | None = None
    quota_bytes: int | None = None
    free_inodes: int | None = None
    """How many more files the disk can hold; None if its file system has no such limit."""
    disk_error: str | None = None
    """Why a disk of the node could not be measured."""

    @property
    def spare_disk_bytes(self) -> int | None:
        """Disk bytes still available for writes; negative if the disk is too full."""
        return None if self.free_bytes is None else self.free_bytes - self.needed_bytes

    @property
    def spare_quota_bytes(self) -> int | None:
        """How much the state may still grow; negative if it is too large."""
        return None if self.state_bytes is None or self.quota_bytes is None else self.quota_bytes - self.state_bytes

    @property
    def is_disk_low(self) -> bool:
        return _is_low(self.spare_disk_bytes, self.total_bytes)

    @property
    def are_inodes_low(self) -> bool:
        return self.free_inodes is not None and self.free_inodes < WARNING_INODES

    @property
    def is_quota_low(self) -> bool:
        return _is_low(self.spare_quota_bytes, self.quota_bytes)

    def describe_disk(self) -> str:
        free, needed = human_bytes(self.free_bytes or 0), human_bytes(self.needed_bytes)
        return f"has {free} of free disk, of which {needed} must stay free for its reserve and the next snapshot"

    def describe_quota(self) -> str:
        return f"uses {human_bytes(self.state_bytes or 0)} of its quota of {human_bytes(self.quota_bytes or 0)}"

    def warning(self) -> str | None:
        """Return the warning to print after the node's id; None if there is known to be enough space."""
        if self.is_disk_low:
            return self.describe_disk()
        if self.are_inodes_low:
            return f"has {self.free_inodes} free inodes on its disk, and stops when it cannot create a file"
        if self.disk_error is not None:
            return f"cannot measure its disk: {self.disk_error}"
        return self.describe_quota() if self.is_quota_low else None


def _is_low(spare_bytes: int | None, whole_bytes: int | None) -> bool:
    return spare_bytes is not None and spare_bytes < min(WARNING_SHARE * (whole_bytes or 0), WARNING_BYTES_MAX)


__all__ = ["Space", "UsesDisk"]
