"""Two small files in a node's data folder that keep a node from starting with an empty log by mistake.

The *placeholder* is where a node looks for its log if no storage is named. It has the header of a SQLite log in a
format that does not exist, which every release refuses. The *marker* says that a folder of segments is in use, so that
the loss of that whole folder is noticed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from zlib import crc32

from raftkit_core.storage.guard import StoreGuard
from raftkit_core.util.durable_files import make_durable_folder, sync_folder, write_durably

_PLACEHOLDER_NAME = "raft.db"
_PLACEHOLDER = (
    b"SQLite format 3\0".ljust(60, b"\0")
    + (1000).to_bytes(4, "big")  # the format
    + b"\0\0\0\0rft1".ljust(36, b"\0")  # the application id
    + b"\nThis is no database. The node keeps its log in segments. Keep this file, so that it cannot start on SQLite.\n"
)


def put_placeholder(data_dir: Path) -> None:
    """Write the placeholder, unless a database is in its place. Raises: OSError."""
    path = data_dir / _PLACEHOLDER_NAME
    if not path.exists() or (path.is_file() and not path.stat().st_size):
        make_durable_folder(data_dir)
        write_durably(path, _PLACEHOLDER)


@contextmanager
def without_placeholder(data_dir: Path | None) -> Iterator[None]:
    """Remove the placeholder, if there is one. Put it back after the block, unless that has made a database there.

    Raises: StorageError.
    """
    if data_dir is None or not _is_placeholder(path := data_dir / _PLACEHOLDER_NAME):
        yield
        return
    with StoreGuard(path, subject="store").translating("write"):
        path.unlink()
        try:
            yield
        finally:
            put_placeholder(data_dir)


def _is_placeholder(path: Path) -> bool:
    with suppress(OSError):
        # Compare sizes first: closing a database file would drop the locks that SQLite holds on it in this process.
        return path.stat().st_size == len(_PLACEHOLDER) and path.read_bytes() == _PLACEHOLDER
    return False


class Marker:
    """The marker of the log in ``folder``. Its name stays the same if the log moves together with ``data_dir``."""

    def __init__(self, data_dir: Path, folder: Path) -> None:
        self._folder = os.fsencode(folder.relative_to(data_dir) if folder.is_relative_to(data_dir) else folder)
        self.path = data_dir / f"segments-{crc32(self._folder):08x}"

    def set(self, is_in_use: bool) -> None:
        """Create or remove the marker. Raises: OSError."""
        if is_in_use and not self.path.exists():
            write_durably(self.path, b"The node's log is in the folder %s\n" % self._folder)
        elif not is_in_use and self.path.exists():
            self.path.unlink()
            sync_folder(self.path.parent)
