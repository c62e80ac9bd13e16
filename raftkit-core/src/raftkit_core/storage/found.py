"""Chooses the storage of a node that names none, by what its data folder holds."""

from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from raftkit_core.defaults import DEFAULT_STORAGE
from raftkit_core.errors import ConfigError, rejoin_hint
from raftkit_core.storage.data_folder import BOOTSTRAP_MARKER, folder_set_aside
from raftkit_core.storage.file_snapshots import CURRENT
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.storage.receipts import RECEIPTS_FILE
from raftkit_core.storage.segments.markers import has_database, marked_folders

_CHECKSUM = "-" + "[0-9a-f]" * 8
_NODE_FILES = (
    "*.db.lock",
    RECEIPTS_FILE,
    RECEIPTS_FILE + _CHECKSUM,
    BOOTSTRAP_MARKER,
    f"snapshots/{CURRENT}",
    "segments" + _CHECKSUM,
)
"""Patterns of the files that show that a node has used a folder."""


def storage_in(data_dir: Path) -> str:
    """Return the log that the folder has, or else the default. It never refuses, so that the commands for a stopped
    node also work after its log was lost."""
    with suppress(OSError):  # opening the storage reports the unreadable folder
        return _log_in(data_dir) or DEFAULT_STORAGE
    return DEFAULT_STORAGE


def storage_to_start(data_dir: Path, node_id: str) -> str:
    """Like :func:`storage_in`, for a node that starts.

    Raises: ConfigError if a node has used the folder with a log that is not found; StorageError.
    """
    with StoreGuard(data_dir, subject="store").translating("open"):
        if found := _log_in(data_dir):
            return found
        if folder_set_aside(data_dir) is not None:  # its log was deleted
            return DEFAULT_STORAGE
        used = [path for name in _NODE_FILES for path in data_dir.glob(name) if path.name != "raft.db.lock"]
    if used:
        raise ConfigError(
            f"no storage is named, and {data_dir} has a node's files, such as {used[0].name}, but no known log",
            hint="name the storage that the node has used: storage=URL; a new node needs a folder of its own; if the"
            f" log is lost, {rejoin_hint(node_id)}",
        )
    return DEFAULT_STORAGE


def _log_in(data_dir: Path) -> str | None:
    """A node that rejoins keeps the kind of log that it had."""
    former = folder_set_aside(data_dir)
    return _log_directly_in(data_dir) or (None if former is None else _log_directly_in(former))


def _log_directly_in(data_dir: Path) -> str | None:
    folders = marked_folders(data_dir)
    if len(folders) == 1:  # this comes first, because a migration leaves the retired database in its place
        return ("segments://" if folders[0].is_absolute() else "segments:") + quote(folders[0].as_posix())
    if has_database(data_dir):
        return "sqlite:raft.db"
    if not folders and any(data_dir.glob("log/manifest*")):  # the first start has ended before it wrote the marker
        return DEFAULT_STORAGE
    return None
