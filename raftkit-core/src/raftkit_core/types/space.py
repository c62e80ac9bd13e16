"""A node's disk space and quota, and the optional adapter methods for monitoring and freeing space."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raftkit_core.types.units import human_bytes

WARNING_SHARE = 0.1
WARNING_BYTES_MAX = 10 * 1024**3
"""A node warns when the spare space is below both ``WARNING_SHARE`` of its disk or quota and ``WARNING_BYTES_MAX``."""


class UsesDisk:
    """Optional methods of storages and state machines that keep files on the node's host."""

    def local_folder(self) -> Path | None:
        """The folder with the files of the opened adapter. The node watches the free space of its disk."""
        return None

    async def release_disk_space(self) -> None:
        """Return the space of deleted data to the file system. Called on a nearly full disk; writes continue."""

    async def scrub(self) -> bool:
        """Rewrite the stored data so that nothing purged or deleted is left in it, and return True. The default returns
        False. ``raftkit storage scrub`` calls it on the opened adapter of a stopped node. A crash must lose nothing."""
        return False


class Space(msgspec.Struct, frozen=True, kw_only=True):
    """The disk space and state size of one node in bytes; a field is None if its value is unknown.

    ``needed_bytes`` must stay free: the configured reserve (``disk_reserve_bytes``) plus room for the next snapshot.
    ``state_bytes`` is the size of the state machine's data, and ``quota_bytes`` its limit.
    """

    free_bytes: int | None = None
    total_bytes: int | None = None
    needed_bytes: int = 0
    state_bytes: int | None = None
    quota_bytes: int | None = None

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
    def is_quota_low(self) -> bool:
        return _is_low(self.spare_quota_bytes, self.quota_bytes)

    def describe_disk(self) -> str:
        free, needed = human_bytes(self.free_bytes or 0), human_bytes(self.needed_bytes)
        return f"has {free} of free disk, of which {needed} must stay free for its reserve and the next snapshot"

    def describe_quota(self) -> str:
        return f"uses {human_bytes(self.state_bytes or 0)} of its quota of {human_bytes(self.quota_bytes or 0)}"

    def warning(self) -> str | None:
        """Return the low-space warning, to be printed after the node's id; None if there is enough space."""
        if self.is_disk_low:
            return self.describe_disk()
        return self.describe_quota() if self.is_quota_low else None


def _is_low(spare_bytes: int | None, whole_bytes: int | None) -> bool:
    return spare_bytes is not None and spare_bytes < min(WARNING_SHARE * (whole_bytes or 0), WARNING_BYTES_MAX)


__all__ = ["Space", "UsesDisk"]
