"""Helpers that corrupt the data on an in-memory disk."""

from typing import Any


def damage_snapshot(disk: Any) -> None:
    """Flip one bit of the published snapshot on ``disk``."""
    meta, data = disk.snapshot
    changed = bytearray(data)
    changed[len(data) // 2] ^= 1
    disk.snapshot = (meta, bytes(changed))
