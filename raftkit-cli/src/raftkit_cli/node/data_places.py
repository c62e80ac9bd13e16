"""Finds where a node keeps its data: in its data folder, in files elsewhere, or on a server."""

import os
import re
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from urllib.parse import unquote

from raftkit_cli.node.erase import can_erase
from raftkit_cli.node.offline import Parts
from raftkit_core.errors import StorageError
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.storage.data_folder import DataFolder
from raftkit_core.storage.file_snapshots import CURRENT, FileSnapshotStorage
from raftkit_core.storage.interface import RaftLogStorage
from raftkit_core.storage.lock import StoreLock
from raftkit_core.storage.memory import MemoryLogStorage, MemorySnapshotStorage
from raftkit_core.storage.own_folders import folder_to_move
from raftkit_core.storage.segments.files import give_to_folder_owner
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.storage.segments.markers import Marker
from raftkit_core.types.space import UsesDisk
from raftkit_core.util.durable_files import make_durable_folder, sync_folder

_REDIS_FILE = re.compile(r"redis-(?P<group>[^+]+?)((\+.*)?\.witness|(%3akv)?\.lock)")
"""The files that raftkit-redis keeps in the data folder. Its adapters cannot list them, because they have no folder."""


@dataclass(frozen=True)
class Move:
    """Files that go to the folder ``target``, which is beside them and so on the same disk."""

    files: list[Path]
    target: Path

    def make(self) -> None:
        """Raises: OSError."""
        make_durable_folder(self.target)
        give_to_folder_owner(self.target)
        for file in self.files:
            file.rename(self.target / file.name)
        sync_folder(self.target)
        sync_folder(self.target.parent)


@dataclass
class Places:
    """``inside`` is what :class:`DataFolder` can set aside, and ``outside`` has the other files."""

    inside: list[UsesDisk] = field(default_factory=list)
    outside: list[Move] = field(default_factory=list)
    is_on_server: bool = False


class _Files(UsesDisk):
    def __init__(self, files: list[Path]) -> None:
        self._files = files

    def local_folder(self) -> Path:
        return self._files[0].parent

    def local_files(self) -> list[Path]:
        return self._files


def find_places(parts: Parts, folder: DataFolder) -> Places:
    """Raises: StorageError if an adapter does not say where its data is; OSError."""
    root = parts.context.data_dir
    assert root is not None, "a node of the command line has a folder"
    places = Places()
    adapters = (*([parts.machine] if parts.machine.durable else []), parts.snapshots, parts.log)
    for adapter in adapters:
        if isinstance(adapter, MemoryLogStorage | MemorySnapshotStorage):
            continue
        if isinstance(adapter, RaftLogStorage | RaftStateMachine) and can_erase(adapter):
            places.is_on_server = True
            continue
        try:
            folder.paths_of([adapter])
        except StorageError:
            has_known_files = isinstance(adapter, SegmentLogStorage | FileSnapshotStorage)
            locked = None if has_known_files else folder_to_move(adapter, adapters, root)
            if files := _own_files(adapter, root) if locked is None else _whole(locked, adapter, root):
                places.outside.append(Move(files, _free_folder(files)))
            if isinstance(adapter, SegmentLogStorage):
                places.inside.append(_Files([Marker(root, root / adapter.local_folder()).path]))
        else:
            places.inside.append(adapter)
    if places.is_on_server and (files := redis_files(root, parts.context.group)):
        places.inside.append(_Files(files))
    places.outside = _each_once(places.outside)
    return places


def _each_once(moves: list[Move]) -> list[Move]:
    """Leave out the files that go with a folder of another move, or with a later move."""
    real = [[file.parent.resolve() / file.name for file in move.files] for move in moves]
    moved = set().union(*real)
    kept = []
    for number, move in enumerate(moves):
        later = set().union(*real[number + 1 :])
        pairs = zip(move.files, real[number], strict=True)
        if files := [file for file, path in pairs if path not in later and moved.isdisjoint(path.parents)]:
            kept.append(Move(files, move.target))
    return kept


def redis_files(data_dir: Path, group: str) -> list[Path]:
    found = ((path, _REDIS_FILE.fullmatch(path.name)) for path in sorted(data_dir.glob("redis-*")))
    return [path for path, match in found if match and unquote(match["group"]) == group]


def _own_files(adapter: UsesDisk, root: Path) -> list[Path]:
    """The files of ``adapter`` in a folder that may have others. The file with the store's identity comes last, so an
    interrupted move leaves no part of a store that could be mistaken for an empty one."""
    if isinstance(adapter, SegmentLogStorage):
        names = ["manifest", r"[0-9]{8,20}\.seg"]
    elif isinstance(adapter, FileSnapshotStorage):
        names = [re.escape(CURRENT)]
    else:
        names = [re.escape(file.name) for file in adapter.local_files()]
    if (given := adapter.local_folder()) is None or not names:
        raise StorageError(f"{type(adapter).__name__} does not say which files are its own, and cannot erase its data")
    own = re.compile(f"({'|'.join(names)})(\\.lock|-wal|-shm|-journal)?")
    files = [path for path in (root / given).glob("*") if own.fullmatch(path.name)]
    return sorted(files, key=lambda path: (re.fullmatch(names[0], path.name) is not None, path))


def _whole(folder: Path, adapter: UsesDisk, root: Path) -> list[Path]:
    """The own ``folder`` of ``adapter``. A mount point or a link must stay, so of those it is the content. What the
    adapter lists then comes last, as in :func:`_own_files`."""
    if not folder.is_symlink() and not os.path.ismount(folder):
        return [path for path in (folder, StoreLock(folder).path) if path.exists()]
    listed = [root / file for file in adapter.local_files()]
    content = [path for path in folder.iterdir() if not re.fullmatch(r"damaged-\d+|lost\+found", path.name)]
    return sorted(content, key=lambda path: (any(file.is_relative_to(path) for file in listed), path))


def _free_folder(files: list[Path]) -> Path:
    """The first folder ``damaged-N`` that has none of ``files``, so that an interrupted move goes on in the same."""
    folders = (files[0].parent / f"damaged-{number}" for number in count(1))
    return next(each for each in folders if not any(os.path.lexists(each / file.name) for file in files))
