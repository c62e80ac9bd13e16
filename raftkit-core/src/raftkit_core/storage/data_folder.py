"""Notices files that vanish from a node's data folder, and sets the node's data aside so that it can rejoin empty.

Nothing here deletes data. The file ``rejoining`` records a rejoin from the decision until the node has caught up, so a
crash at any point is harmless. The next start finishes the move, and every store that is created while the file exists
needs a rejoin from its first write. Such a store can never bootstrap a second cluster.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import msgspec

from raftkit_core.errors import NeedsRejoin, StorageCorrupt, StorageError
from raftkit_core.storage.file_snapshots import CURRENT, FileSnapshotStorage, in_thread
from raftkit_core.storage.guard import StoreGuard, malformed_error
from raftkit_core.storage.lock import LOCK_SUFFIX, StoreLock, is_copy, is_held, is_replaced
from raftkit_core.storage.own_folders import folder_to_move
from raftkit_core.storage.places import Place
from raftkit_core.storage.receipts import RECEIPTS_FILE, file_of_group
from raftkit_core.storage.segments.files import give_to_folder_owner
from raftkit_core.storage.segments.log_storage import SegmentLogStorage
from raftkit_core.storage.segments.markers import Marker
from raftkit_core.types.ids import DEFAULT_GROUP, NodeId
from raftkit_core.types.space import UsesDisk
from raftkit_core.types.units import human_bytes
from raftkit_core.util.durable_files import make_durable_folder, sync_folder, write_durably

REJOIN_FILE = "rejoining"
INTENTION_FILE = "rejoin-intention"
BOOTSTRAP_MARKER = "bootstrap-store-id"
DAMAGED = "damaged"
REPLACED = "replaced"
"""How the names of the folders begin into which data is moved: after damage, and by an act."""
_COMPANIONS = ("", LOCK_SUFFIX, "-wal", "-shm", "-journal")
"""Suffixes of the files that belong to a listed one."""


class RestartToRejoin(NeedsRejoin):
    """The node will set its data aside at its next start."""


class Rejoin(msgspec.Struct, frozen=True):
    """The content of the file ``rejoining``. Paths are relative to the data folder."""

    reason: str
    folder: str
    """Where the data goes, such as ``damaged-1``."""
    paths: list[str]
    is_moved: bool = False
    node_id: NodeId | None = None
    store_id: str | None = None
    """The store without which the leader has confirmed a quorum, if that is known. Another one must not be moved.
    After an act, the store that begins a new cluster in place of the former one."""
    former: Rejoin | None = None
    """The record that this request has replaced. It returns if the request is taken back."""


def decode_rejoin(content: bytes) -> Rejoin:
    """Raises: ValueError."""
    try:
        rejoin = msgspec.json.decode(content, type=Rejoin)
    except RecursionError as error:
        raise ValueError(str(error)) from None
    if any(Path(each).is_absolute() or ".." in Path(each).parts for each in (rejoin.folder, *rejoin.paths)):
        raise ValueError("it names a path outside the data folder")
    return rejoin


class DataFolder:
    """The data folder of one node; ``path`` is None if it has none. Methods that are not async block."""

    def __init__(self, path: Path | None, node_id: NodeId, group: str = DEFAULT_GROUP) -> None:
        self._configured = [] if path is None else [Place(path)]
        self.path = self._configured[0].real if self._configured else None
        self.last_redirection: str | None = None
        """What the last :meth:`look` has found."""
        self._node_id = node_id
        self._group = group
        self._name = file_of_group(REJOIN_FILE, group)
        self._folders: dict[int, Place] = {}
        self._guard = StoreGuard(path or "", subject="data folder")

    # --- files that vanish --------------------------------------------------------------------------------------------

    def note_configured(self, adapters: Sequence[UsesDisk]) -> None:
        """Note where the paths of ``adapters`` lead, before they are opened and resolve them."""
        root = self._configured[0].configured if self._configured else Path()
        for adapter in adapters:
            with suppress(Exception):  # a plugin need not know its folder yet
                if (folder := adapter.local_folder()) is not None:
                    self._configured.append(Place((root / folder).absolute()))

    def watch(self, adapters: Sequence[UsesDisk]) -> bool:
        """Note the folders of the opened ``adapters``, and return whether there is anything to watch. A folder that
        does not exist now cannot vanish: a plugin may create its own later, or never."""
        folders = ((adapter, adapter.local_folder()) for adapter in adapters)
        self._folders = {
            id(adapter): Place(folder) for adapter, folder in folders if folder and not self._is_gone(folder)
        }
        return bool(self._folders)

    def missing_path(self, adapter: UsesDisk) -> Path | None:
        """The folder of ``adapter``, or else one of its files, if that is certainly gone or replaced by a copy."""
        if (place := self._folders.get(id(adapter))) is None:
            return None
        if self._is_gone(place.real) or any(is_replaced(path) for path in _unredirected(place, adapter)):
            return place.configured
        # The adapter stops listing a file before it deletes it.
        gone = [path for path in adapter.local_files() if self._is_gone(place.locate(path))]
        gone += filter(is_copy, _unredirected(place, adapter))
        return next((path for path in gone if path in adapter.local_files()), None)

    def redirection(self) -> str | None:
        """Say so if the next start would look for the data in another place."""
        return next(filter(None, (place.redirection() for place in self._configured)), None)

    def detachment(self) -> str | None:
        places = (*self._configured[:1], *self._folders.values())
        return next((f"the volume of {place.real} is detached" for place in places if place.is_detached()), None)

    def is_back(self, adapter: UsesDisk) -> bool:
        """Whether the very folder of ``adapter`` is in its place, with its files."""
        place = self._folders.get(id(adapter))
        return place is None or (self.missing_path(adapter) is None and place.is_same_folder())

    def _is_gone(self, path: Path) -> bool:
        """Any other error, such as missing rights or a stale mount, proves nothing."""
        try:
            path.stat()
        except OSError as error:
            return isinstance(error, FileNotFoundError | NotADirectoryError)
        return False

    async def look(self, adapters: Sequence[UsesDisk]) -> tuple[list[Path | None], Rejoin | None]:
        """Return :meth:`missing_path` of each adapter, and the rejoin in progress. Raises: StorageError."""

        def look() -> tuple[list[Path | None], Rejoin | None]:
            self.last_redirection = self.redirection()
            return [self.missing_path(each) for each in adapters], self.read_rejoin()

        return await in_thread(look)

    # --- setting data aside -------------------------------------------------------------------------------------------

    @property
    def rejoin_file(self) -> Path:
        return Path(self.path or "", self._name)

    @contextmanager
    def intending_to_rejoin(self) -> Iterator[None]:
        """Keep this store from counting in the confirmations for other nodes. Ask for a confirmation and request the
        rejoin within the block. The intention is a lock, so it ends with its process. Raises: StorageError."""
        lock = self._intention()
        lock.acquire(self._node_id)
        try:
            give_to_folder_owner(lock.path)
            yield
        finally:
            lock.release(withdraw=True)

    def _intention(self) -> StoreLock:
        return StoreLock(Path(self.path or "", file_of_group(INTENTION_FILE, self._group)))

    def has_intention(self) -> bool:
        return self.path is not None and is_held(self._intention())

    def may_be_set_aside(self) -> bool:
        """The order matters, because the intention ends after the request is written. Raises: StorageError."""
        return self.has_intention() or ((rejoin := self.read_rejoin()) is not None and not rejoin.is_moved)

    def read_rejoin(self) -> Rejoin | None:
        """Raises: StorageError."""
        if self.path is None:
            return None
        with self._guard.translating("read"):
            try:
                content = (self.path / self._name).read_bytes()
            except FileNotFoundError, NotADirectoryError:
                return None
        try:
            rejoin = decode_rejoin(content)
        except ValueError as error:
            raise self._unreadable(str(error)) from None
        return rejoin if rejoin.node_id in (None, self._node_id) else None

    def _unreadable(self, what: str) -> StorageError:
        error = malformed_error(f"{self.path}/{self._name}", subject="record of a rejoin", verb="read", what=what)
        error.hint = "move the whole data folder away, and start the node with an empty one"
        return error

    async def obstacle(self, adapters: Sequence[UsesDisk], reserve_bytes: int) -> str | None:
        """Why the node must not set the data of ``adapters`` aside by itself; None if it may."""
        try:
            return await in_thread(self._obstacle, adapters, reserve_bytes)
        except StorageError as error:
            return error.message

    def _obstacle(self, adapters: Sequence[UsesDisk], reserve_bytes: int) -> str | None:
        if self.read_rejoin() is not None:
            return "an earlier rejoin is unfinished"
        return self.detachment() or self.redirection() or self.lack_of_space(adapters, reserve_bytes)

    def lack_of_space(self, adapters: Sequence[UsesDisk], reserve_bytes: int) -> str | None:
        """Say so if the disk has no room for new data beside that of ``adapters``. Raises: StorageError."""
        with self._guard.translating("read"):
            size_bytes = sum(map(_size_of, self.paths_of(adapters)))
            assert self.path is not None, "otherwise there are no paths"
            disk = shutil.disk_usage(next(each for each in (self.path, *self.path.parents) if each.exists()))
        needed_bytes = size_bytes + min(reserve_bytes, disk.total // 4)
        if disk.total and disk.free < needed_bytes:
            return f"a second copy needs {human_bytes(needed_bytes)} of disk, and {human_bytes(disk.free)} is free"
        return None

    def paths_of(self, adapters: Sequence[UsesDisk]) -> list[Path]:
        """The files and folders that hold the node's data. Other files in the data folder are not touched.

        Raises: StorageError if some data is elsewhere; OSError.
        """
        if self.path is None:
            raise StorageError("it has no data folder")
        root = self.path.resolve()
        paths = [root / file_of_group(RECEIPTS_FILE, self._group), root / BOOTSTRAP_MARKER]
        for adapter in adapters:
            paths += _own_paths(adapter, adapters, root)
        present = set(filter(os.path.lexists, paths))
        return sorted(path for path in present if present.isdisjoint(path.parents))

    async def request_rejoin(
        self, adapters: Sequence[UsesDisk], reason: str, store_id: str | None = None, kind: str = DAMAGED
    ) -> Rejoin:
        """Record that the data of ``adapters`` is to be set aside. Raises: as :meth:`paths_of`, but no OSError."""
        return await in_thread(self._request_rejoin, adapters, reason, store_id, kind)

    def _request_rejoin(
        self, adapters: Sequence[UsesDisk], reason: str, store_id: str | None, kind: str = DAMAGED
    ) -> Rejoin:
        with self._guard.translating("write"):
            paths = self.paths_of(adapters)
            assert self.path is not None, "otherwise there are no paths"
            root = self.path.resolve()
            names = [path.relative_to(root).as_posix() for path in paths]
            rejoin = Rejoin(reason, self.free_name(kind), names, node_id=self._node_id, store_id=store_id)
            with suppress(StorageCorrupt):
                if (former := self.read_rejoin()) is not None:
                    rejoin = msgspec.structs.replace(rejoin, former=former if former.is_moved else former.former)
            make_durable_folder(root)
            self._write(root, rejoin)
        return rejoin

    async def note_new_cluster(self, store_id: str) -> None:
        """Record that this store is about to begin a cluster with its present data. Raises: StorageError."""
        rejoin = Rejoin("it is recovered", self.free_name(REPLACED), [], True, self._node_id, store_id)
        with self._guard.translating("write"):
            await in_thread(self._write, self.rejoin_file.parent, rejoin)

    def free_name(self, kind: str = DAMAGED) -> str:
        """The name of the folder for the next rejoin."""
        root = self.path or Path()
        return next(name for number in count(1) if not os.path.lexists(root / (name := f"{kind}-{number}")))

    async def cancel_rejoin(self) -> bool:
        """Take a request back, unless its move has begun; return whether it was taken back. Raises: StorageError."""
        return await in_thread(self._cancel_rejoin)

    def _cancel_rejoin(self) -> bool:
        rejoin = self.read_rejoin()
        if self.path is None or rejoin is None or rejoin.is_moved or os.path.lexists(self.path / rejoin.folder):
            return False
        with self._guard.translating("write"):
            if rejoin.former is not None:
                self._write(self.path, rejoin.former)
            else:
                (self.path / self._name).unlink()
                sync_folder(self.path)
        return True

    def _write(self, root: Path, rejoin: Rejoin) -> None:
        write_durably(root / self._name, msgspec.json.encode(rejoin) + b"\n")
        give_to_folder_owner(root / self._name)

    async def set_aside(self) -> Rejoin | None:
        """Make the move that was requested, if any; no adapter may be open. Returns the rejoin in progress as it was
        found. Raises: StorageError."""
        if self.path is None or not os.path.lexists(self.path / self._name):  # noqa: ASYNC240 (not worth a thread)
            return None
        return await in_thread(self._set_aside, self.path)

    def _set_aside(self, root: Path) -> Rejoin | None:
        lock = StoreLock(root / self._name)  # a second process would move the first one's new store
        lock.acquire(self._node_id)
        try:
            rejoin = self.read_rejoin()
            if rejoin is not None and not rejoin.is_moved:
                with self._guard.translating("write"):
                    for name in rejoin.paths:
                        _move(root / name, root / rejoin.folder / name)
                    give_to_folder_owner(root / rejoin.folder)
                    self._write(root, msgspec.structs.replace(rejoin, is_moved=True, former=None))
            return rejoin
        finally:
            lock.release(withdraw=True)

    async def end_rejoin(self) -> None:
        """The node has caught up. Raises: StorageError."""
        await in_thread(self._end_rejoin)

    def _end_rejoin(self) -> None:
        rejoin = self.read_rejoin()
        if self.path is not None and rejoin is not None and rejoin.is_moved:
            with self._guard.translating("write"):
                (self.path / self._name).unlink()
                sync_folder(self.path)


def folder_set_aside(data_dir: Path) -> Path | None:
    """Where the former data of a node is going or has gone, while its rejoin lasts."""
    for path in data_dir.glob(REJOIN_FILE + "*"):
        with suppress(OSError, ValueError):
            return data_dir / decode_rejoin(path.read_bytes()).folder
    return None


def use_data_folder(storage: object, folder: DataFolder) -> None:
    """Let the node that opens ``storage`` use ``folder``. This is for the simulator, whose disks have no files."""
    vars(storage)["_data_folder"] = folder


def data_folder_of(storage: object, path: Path | None, node_id: NodeId, group: str) -> DataFolder:
    return vars(storage).get("_data_folder") or DataFolder(path, node_id, group)


def _unredirected(place: Place, adapter: UsesDisk) -> Sequence[Path]:
    """The files of ``adapter``, unless it names them through a link that has changed."""
    return adapter.local_files() if place.real == place.configured or place.redirection() is None else ()


def _own_paths(adapter: UsesDisk, of_node: Sequence[UsesDisk], root: Path) -> list[Path]:
    """What ``adapter`` may have in the data folder ``root``. Raises: StorageError if it has data elsewhere."""
    name = type(adapter).__name__
    if (given := adapter.local_folder()) is None:
        raise StorageError(f"the data of {name} is not in files, but perhaps on a server")
    folder = (root / given).resolve()
    files = [(root / file).resolve() for file in adapter.local_files()]
    for path in (folder, *files):
        if not path.is_relative_to(root) or (path != root and os.path.ismount(path)):
            raise StorageError(f"{path} is outside its data folder, or on a disk of its own")
    if isinstance(adapter, SegmentLogStorage):
        own = [folder] if folder != root else [*root.glob("*.seg"), root / "manifest", root / f"manifest{LOCK_SUFFIX}"]
        return [*own, Marker(root, folder).path]
    listed = [file.with_name(file.name + suffix) for file in files for suffix in _COMPANIONS]
    if (locked := folder_to_move(adapter, of_node, root)) is not None:
        if locked.is_symlink() and listed and set(locked.resolve().iterdir()) <= set(listed):
            return listed  # the link stays, and the list is complete
        if locked.is_symlink() or os.path.ismount(locked) or not locked.resolve().is_relative_to(root):
            raise StorageError(f"{locked} is a link, outside its data folder, or on a disk of its own")
        return [locked.resolve(), StoreLock(locked.resolve()).path]
    if folder != root and (not files or isinstance(adapter, FileSnapshotStorage)):
        return [folder]
    if isinstance(adapter, FileSnapshotStorage):
        return [root / CURRENT]
    if not files:
        raise StorageError(f"{name} does not say which files in {root} are its own")
    return listed


def _size_of(path: Path) -> int:
    return sum(each.stat().st_size for each in (path, *path.rglob("*")) if each.is_file())


def _move(source: Path, target: Path) -> None:
    if os.path.lexists(source) and not os.path.lexists(target):
        make_durable_folder(target.parent)
        source.rename(target)
        sync_folder(target.parent)
        sync_folder(source.parent)
