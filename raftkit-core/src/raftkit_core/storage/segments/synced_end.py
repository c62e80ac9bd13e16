"""A note in the lock file that says where the last synced record of the active segment ends.

After a crash, a zeroed block at the end of the log looks like a torn write. Up to the noted end it is damage. The note
is written after each sync, and is not synced itself, so a power cut may leave an earlier one.

Its checksum covers the store's salt, the segment's number and the manifest's own synced end. So a note is ignored if it
is damaged, or if a release without notes has moved on from it.
"""

from typing import Any
from zlib import crc32

from raftkit_core.storage.segments.manifest import Manifest


def note_of(manifest: Manifest, end: int) -> dict[str, Any]:
    return {"synced": end, "crc": crc32(b"%b %d %d %d" % (manifest.salt, manifest.active, manifest.synced_bytes, end))}


def noted_end(manifest: Manifest, notes: dict[str, Any]) -> int:
    end = notes.get("synced")
    return end if type(end) is int and notes == note_of(manifest, end) else 0
