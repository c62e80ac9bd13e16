"""Chooses the storage of a node that names none, by what its data folder holds."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal
from urllib.parse import quote

from raftkit_core.defaults import DEFAULT_STORAGE, NEW_CLUSTER_STORAGE
from raftkit_core.errors import ConfigError
from raftkit_core.storage.data_folder import folder_set_aside
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.segments.markers import has_database, marked_folders


def storage_of_command(data_dir: Path, find_adapter: Callable[[Literal["storage"], str], object]) -> str:
    """Return the storage for the command line and ``raftkit.toml``: the log that the folder has, or else SQLite,
    because released scripts may go on to name ``raft.db``. If no plugin provides SQLite, an empty folder gets segments,
    and keeps them when that plugin is installed later. ``find_adapter`` is ``LoadedPlugins.try_find``.

    Raises: BrokenPlugin.
    """
    with suppress(OSError):  # opening the storage reports the unreadable folder
        if found := _log_in(data_dir):
            return found
        if not find_adapter("storage", "sqlite") and _first_file(data_dir) is None:
            return NEW_CLUSTER_STORAGE
    return DEFAULT_STORAGE


def storage_of_program(data_dir: Path) -> str:
    """Return the storage for ``open_raft``: the log that the folder has, or segments if it is empty.

    Raises: ConfigError if it has other files, which may belong to a log elsewhere; StorageError.
    """
    with StoreGuard(data_dir, subject="store").translating("open"):
        if found := _log_in(data_dir):
            return found
        if folder_set_aside(data_dir) is not None:  # its log was deleted
            return NEW_CLUSTER_STORAGE
        other = _first_file(data_dir)
    if other is not None:
        raise ConfigError(
            f"no storage is named, and {data_dir} has other files than a known log, such as {other.name}",
            hint=f'name the storage that the node has used; a new node takes storage="{NEW_CLUSTER_STORAGE}"',
        )
    return NEW_CLUSTER_STORAGE


def _first_file(data_dir: Path) -> Path | None:
    return min((path for path in data_dir.glob("**/[!.]*") if path.is_file()), default=None)


def _log_in(data_dir: Path) -> str | None:
    """A node that rejoins keeps the kind of log that it had."""
    former = folder_set_aside(data_dir)
    return _log_directly_in(data_dir) or (None if former is None else _log_directly_in(former))


def _log_directly_in(data_dir: Path) -> str | None:
    folders = marked_folders(data_dir)
    if len(folders) == 1:  # this comes first, because a migration leaves the retired database in its place
        return ("segments://" if folders[0].is_absolute() else "segments:") + quote(folders[0].as_posix())
    if has_database(data_dir):
        return DEFAULT_STORAGE
    if not folders and any(data_dir.glob("log/manifest*")):  # the first start has ended before it wrote the marker
        return NEW_CLUSTER_STORAGE
    return None
