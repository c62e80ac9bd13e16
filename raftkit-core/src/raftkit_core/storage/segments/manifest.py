"""The file ``manifest`` says whose log a folder holds, and which segments must exist. It is replaced as a whole: when a
segment begins, when the identity is saved, and at a close."""

import struct
from pathlib import Path
from typing import Annotated
from zlib import crc32

import msgspec

from raftkit_core.errors import IdentityError
from raftkit_core.storage.segments.records import Damage, Malformed, encode
from raftkit_core.types.decoding import strictly
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import Natural
from raftkit_core.util.durable_files import write_durably

MANIFEST_FORMAT = 1
_MANIFEST_MAGIC = b"raftkit segments"
_MANIFEST_HEAD = struct.Struct(f"<{len(_MANIFEST_MAGIC)}sII")
"""The magic bytes, the format, and a checksum of the body that starts from the format. Later formats keep this head."""


class Segment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A segment holds the entries from ``first_index`` on, except for those that a later segment replaces. Its records
    end at ``size_bytes``. ``payload_bytes`` also counts the replaced entries."""

    number: Natural
    first_index: Natural
    size_bytes: Natural
    payload_bytes: Natural


class Manifest(msgspec.Struct, frozen=True):
    """``active`` is the number of the segment that gets new records, or 0 before the first write. Its file has
    ``active_bytes``, and its records reach at least to ``synced_bytes``. ``sealed`` are the segments before it.
    A purge deletes them without changing the manifest, so that it needs no free space."""

    node_id: str
    group: str
    salt: Annotated[bytes, msgspec.Meta(min_length=4, max_length=4)]
    identity: StoreIdentity | None = None
    sealed: tuple[Segment, ...] = ()
    active: Natural = 0
    active_bytes: Natural = 0
    synced_bytes: Natural = 0


_decode = strictly(msgspec.msgpack.Decoder(Manifest).decode)


def write_manifest(path: Path, manifest: Manifest) -> None:
    """Raises: OSError."""
    body = encode(manifest)
    write_durably(path, _MANIFEST_HEAD.pack(_MANIFEST_MAGIC, MANIFEST_FORMAT, crc32(body, MANIFEST_FORMAT)) + body)


def read_manifest(path: Path) -> Manifest:
    """Raises: Damage; IdentityError for a newer format; OSError."""
    content = path.read_bytes()
    magic, version, checksum = _MANIFEST_HEAD.unpack_from(content.ljust(_MANIFEST_HEAD.size))
    body = content[_MANIFEST_HEAD.size :]
    # The checksum of nothing is its seed, so a file that is cut after the magic would pass.
    if magic != _MANIFEST_MAGIC or not body or crc32(body, version) != checksum:
        raise Damage("it does not match its checksum")
    if version != MANIFEST_FORMAT:
        raise IdentityError(
            f"{path} has format {version}, this raftkit knows up to {MANIFEST_FORMAT}: a newer version wrote it",
            hint="install the version of raftkit that wrote it, or a newer one",
        )
    try:
        manifest: Manifest = _decode(body)
    except msgspec.DecodeError as error:
        raise Malformed(f"it cannot be decoded: {error}") from None
    return manifest
