"""The receipts file in a node's data folder, used to detect that replaying the log after a restart gives other results.

A receipt records the index up to which the node applied entries, and a hash of their results. It is written before the
clients get those results, but without an fsync. So it survives a killed process, but a power loss may lose the last
receipts.

The file consists of fixed-size records. All but the first form a ring buffer of receipts. The first one identifies an
entry that crashes the node: after a crash, the node applies the suspect entries one by one, and writes each one's index
there beforehand. A record that is torn, or of another store or cluster, fails its checksum and is ignored.
"""

import logging
import os
import struct
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from raftkit_core.types.identity import StoreIdentity
from raftkit_core.types.ids import DEFAULT_GROUP
from raftkit_core.util.durable_files import open_file, write_at

log = logging.getLogger("raftkit.runtime")

RECEIPTS_FILE = "receipts"
RING_RECORDS = 8192
_BODY = struct.Struct("<QII")
_RECORD = struct.Struct(f"<{_BODY.size}sI")


def file_of_group(name: str, group: str) -> str:
    """The name of a file that each group in a data folder has."""
    return name if group == DEFAULT_GROUP else f"{name}-{crc32(group.encode()):08x}"


class Receipt(NamedTuple):
    log_index: int
    outcome_hash: int = 0
    code_hash: int = 0


class ReceiptFile:
    """Reads and writes receipts, the records of applied entries and of the hashes of their results. An IO error is
    logged once and never stops the node. ``identity`` is a function that returns the store's current identity."""

    def __init__(self, folder: Path, identity: Callable[[], StoreIdentity]) -> None:
        self._path = folder / file_of_group(RECEIPTS_FILE, identity().group)
        self._identity = identity
        self._descriptor: int | None = None
        self._seed = 0
        self._slot = 0
        """Position of the newest record in the file, which is a ring buffer."""
        self._has_failed = False

    def read(self) -> tuple[list[Receipt], int | None]:
        """Return the receipts (records of applied entries) in log order, and the index of an entry that the node began
        to apply but never finished. That entry may have crashed the node. The index is None if there is no such entry.
        """
        content = b""
        seed = self._seed_of_store()
        try:
            with self._path.open("rb") as file:
                content = file.read((RING_RECORDS + 1) * _RECORD.size)
        except FileNotFoundError:
            pass
        except OSError as error:
            self._failed(error)
        records = enumerate(_RECORD.iter_unpack(content[: len(content) - len(content) % _RECORD.size]))
        found = {slot: Receipt(*_BODY.unpack(body)) for slot, (body, check) in records if crc32(body, seed) == check}
        begun = found.pop(0, None)
        self._slot = max(found, key=found.__getitem__, default=0)
        receipts = sorted(found.values())
        settled = [each.log_index for each in receipts[-1:]] + [each.index for each in self._identity().skipped or ()]
        return receipts, begun.log_index if begun is not None and begun.log_index > max(settled, default=0) else None

    def add(self, index: int, outcome_hash: int, code_hash: int) -> None:
        self._slot = self._slot % RING_RECORDS + 1
        self._write(self._slot, _BODY.pack(index, outcome_hash, code_hash))

    def begin(self, index: int) -> None:
        self._write(0, _BODY.pack(index, 0, 0))

    def _write(self, slot: int, body: bytes) -> None:
        try:
            if self._descriptor is None:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._descriptor, self._seed = open_file(self._path, os.O_WRONLY | os.O_CREAT), self._seed_of_store()
            write_at(self._descriptor, _RECORD.pack(body, crc32(body, self._seed)), slot * _RECORD.size)
        except OSError as error:
            self._failed(error)

    def clear(self) -> None:
        self.close()
        self._slot = 0
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            self._failed(error)

    def close(self) -> None:
        """Close the file; the next write opens it again."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            try:
                os.close(descriptor)
            except OSError as error:
                self._failed(error)

    def _seed_of_store(self) -> int:
        identity = self._identity()
        return crc32(f"{identity.store_id}/{identity.cluster_id}".encode())

    def _failed(self, error: OSError) -> None:
        if not self._has_failed:
            self._has_failed = True
            log.warning("%s cannot be used, so a replay may go unchecked: %s", self._path, error)
