"""Finds the folder that belongs to one adapter as a whole, like that of RocksDB, and not only some files in it."""

import os
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from raftkit_core.storage.lock import LOCK_SUFFIX, StoreLock
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.types.space import UsesDisk


def locked_folder(adapter: UsesDisk, data_dir: Path) -> Path | None:
    """The folder with the files of ``adapter``, if that is what its ``StoreLock`` locks. It is never the data folder.

    The adapter need not be open. Its lock is known from its attributes, or else from a lock file that it has left.
    """
    if (given := adapter.local_folder()) is None or getattr(adapter, "_raftkit_shares_folder", False):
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


def folder_to_move(adapter: UsesDisk, of_node: Sequence[UsesDisk], data_dir: Path) -> Path | None:
    """As :func:`locked_folder`, but None if a store of another node or group is in it. Such a store has a lock file
    beside it, and belongs to none of the adapters ``of_node``."""
    if (folder := locked_folder(adapter, data_dir)) is None:
        return None
    own = {(data_dir / path).resolve() for each in of_node for path in _named_by(each)}
    stores = (lock.with_suffix("") for lock in folder.rglob(f"?*{LOCK_SUFFIX}"))
    return None if any(store.exists() and store.resolve() not in own for store in stores) else folder


def _named_by(adapter: UsesDisk) -> list[Path]:
    if (folder := adapter.local_folder()) is None:
        return []
    return [folder / "manifest"] if isinstance(adapter, SegmentLogStorage) else [folder, *adapter.local_files()]


def _contains(folder: Path, path: Path) -> bool:
    return path.resolve().is_relative_to(folder.resolve())
