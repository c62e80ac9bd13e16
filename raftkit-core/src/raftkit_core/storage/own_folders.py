"""Finds the folder that belongs to one adapter as a whole, like that of RocksDB, and not only some files in it."""

from __future__ import annotations

import os
from itertools import takewhile
from pathlib import Path

from raftkit_core.storage.lock import StoreLock
from raftkit_core.types.space import UsesDisk


def locked_folder(adapter: UsesDisk, data_dir: Path) -> Path | None:
    """The folder with the files of ``adapter``, if that is what its ``StoreLock`` locks. It is never the data folder.

    The adapter need not be open. Its lock is known from its attributes, or else from a lock file that it has left.
    """
    if (given := adapter.local_folder()) is None:
        return None
    folder = data_dir / given
    files = [data_dir / file for file in adapter.local_files()]
    locks = {data_dir / each.path for each in getattr(adapter, "__dict__", {}).values() if isinstance(each, StoreLock)}

    def is_locked(path: Path) -> bool:
        if locks:
            return StoreLock(path).path in locks
        return path.is_relative_to(folder) and os.path.exists(StoreLock(path).path)

    def store_of(start: Path) -> Path | None:
        paths = takewhile(lambda path: bool(path.name) and not _contains(path, data_dir), (start, *start.parents))
        return next(filter(is_locked, paths), None)

    stores = set(map(store_of, files or [folder]))
    store = stores.pop() if len(stores) == 1 else None
    return store if store is not None and store not in files and os.path.isdir(store) else None


def _contains(folder: Path, path: Path) -> bool:
    return path.resolve().is_relative_to(folder.resolve())
