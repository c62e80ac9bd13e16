"""Simulates a power loss for stores written in Python, by discarding all file changes that were not synced.

The calls that sync a file are patched while a folder is watched. A file keeps the content that it had at its
last sync. A folder keeps the names that it had at its own last sync, so a later rename or new file is undone. That is
the harshest reading of POSIX, so a store that survives here survives on every file system. Writers in C do not sync
through Python and cannot be watched, except for SQLite: see ``sqlite_commits``.
"""

import os
import shutil
import stat
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, TypeAlias

from raftkit_core.testing.open_files import path_of, watched_syncs
from raftkit_core.testing.sqlite_commits import SqliteCommits
from raftkit_core.util.durable_files import read_at

Files: TypeAlias = dict[Path, bytes | None]
"""The content of each file below a folder, and None for each subfolder. Parents come first."""
SECTOR_BYTES = 512
_Key: TypeAlias = tuple[int, int]
"""A device and an inode."""


class Killed(NamedTuple):
    """The ``files`` that a killed process leaves, with their ``keys``, and the synced ``contents`` and ``names``."""

    files: Files
    keys: dict[Path, _Key]
    contents: dict[_Key, bytes]
    names: dict[_Key, dict[str, _Key]]


class UnsyncedFiles:
    """Records what is synced in ``folder``. Its initial contents count as durable. Only one instance may be active at a
    time, because it patches ``os.fsync``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._parents = {_key(parent.stat()) for parent in folder.resolve().parents}
        self._lock = threading.Lock()
        self._contents: dict[_Key, bytes] = {}
        self._names: dict[_Key, dict[str, _Key]] = {}
        self._kept_open: dict[_Key, int] = {}
        """An open file keeps its inode, so no other file gets its key."""
        self._survivors: Files | None = None
        self._patches = ExitStack()
        self.before_sync: Callable[[int | None], None] = lambda descriptor: None
        """Called in the writing thread before each sync, and with None before each transaction of SQLite."""
        self._sqlite = SqliteCommits(folder, lambda: self.before_sync(None), self._remember_name)

    def __enter__(self) -> UnsyncedFiles:
        for path in [self.folder, *self.folder.rglob("*")]:
            self._remember(self._open(path))
        self._patches.enter_context(watched_syncs(self._sync))
        self._sqlite.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._sqlite.stop()
        self._patches.close()
        for descriptor in self._kept_open.values():
            os.close(descriptor)
        self._kept_open.clear()

    def cut(self) -> None:
        """Simulate the power loss: only what was synced until now survives."""
        self._survivors = self._synced_files()

    def _synced_files(self) -> Files:
        survivors: Files = {}
        with self._lock:
            self._collect(self.folder, _key(os.stat(self.folder)), survivors)
        return survivors

    def killed(self) -> Killed | None:
        """Return what a kill would leave now; None if another thread writes, so that no copy is of one moment."""
        with self._lock, suppress(FileNotFoundError):
            files = files_in(self.folder)
            keys = {path: _key(path.stat()) for path in (self.folder, *files)}
            if files == files_in(self.folder):
                return Killed(files, keys, dict(self._contents), {key: dict(each) for key, each in self._names.items()})
        return None

    def continue_after(self, killed: Killed) -> None:
        """Put back the files that a kill has left. What was unsynced then is unsynced again."""
        put_back(self.folder, killed.files)
        new_keys = {key: _key(path.stat()) for path, key in killed.keys.items()}
        for path in killed.keys:
            self._open(path)

        def renewed(key: _Key) -> _Key:
            return new_keys.get(key, (-1, key[1]))  # a deleted file must not share its key with a new one

        self._contents = {renewed(key): content for key, content in killed.contents.items()}
        self._names = {renewed(key): {} for path, key in killed.keys.items() if path.is_dir()}
        for key, names in killed.names.items():
            self._names[renewed(key)] = {name: renewed(child) for name, child in names.items()}

    def crash_states(self, descriptor: int | None) -> dict[str, Files]:
        """Return the files that a crash may leave at this moment, for each kind of crash. ``descriptor`` is that of the
        file that is about to be synced."""
        synced = self._synced_files()
        killed = self.killed()
        if killed is None:
            return {"a power loss": synced}
        now = killed.files
        keys = killed.keys
        named: Files = {}
        states = {"a kill": now, "a power loss": synced, "a power loss that keeps the names of files": named}
        for path, content in now.items():
            if content is None:
                named[path] = None
                continue
            self._add_file(path, keys[path], named)
            if descriptor is not None and keys[path] == _key(os.fstat(descriptor)) and path in synced:
                for part in _torn(synced[path] or b"", content):
                    states[f"a power loss that tears a write of {path.name} ({len(states)})"] = synced | {path: part}
        return states

    def restore(self) -> None:
        """Reset the folder to the files that survived :meth:`cut`."""
        assert self._survivors is not None, "cut() comes first"
        put_back(self.folder, self._survivors)

    def _sync(self, name: str, sync: Callable[[Any], object], descriptor: Any) -> None:
        number = descriptor if isinstance(descriptor, int) else descriptor.fileno()
        if (key := _key(os.fstat(number))) in self._parents:
            return
        self.before_sync(number)
        sync(descriptor)
        with self._lock:
            if self._survivors is None:
                if key not in self._kept_open:
                    self._kept_open[key] = os.dup(number)
                self._remember(self._kept_open[key])
                self._sqlite.synced(key)

    def _open(self, path: Path) -> int:
        if (key := _key(path.stat())) not in self._kept_open:
            self._kept_open[key] = os.open(path, os.O_RDONLY)
        return self._kept_open[key]

    def _remember(self, descriptor: int) -> None:
        """Record the current content of this file or folder as durable."""
        found = os.fstat(descriptor)
        if stat.S_ISDIR(found.st_mode):
            names = self._names[_key(found)] = {}
            for name in os.listdir(descriptor):
                with suppress(FileNotFoundError):  # another thread may be removing a snapshot
                    child = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
                    if stat.S_ISDIR(child.st_mode):  # it survives as a folder, which is empty until it is synced
                        if _key(child) not in self._kept_open:
                            self._kept_open[_key(child)] = os.open(name, os.O_RDONLY, dir_fd=descriptor)
                        self._names.setdefault(_key(child), {})
                    names[name] = _key(child)
        elif stat.S_ISREG(found.st_mode):
            self._contents[_key(found)] = _read_whole(descriptor, found.st_size)

    def _remember_name(self, path: Path) -> None:
        with self._lock:
            self._names.setdefault(_key(path.parent.stat()), {})[path.name] = _key(path.stat())

    def _collect(self, path: Path, key: _Key, survivors: Files) -> None:
        for name, child in self._names.get(key, {}).items():
            if child in self._names:
                survivors[path / name] = None
                self._collect(path / name, child, survivors)
            else:
                self._add_file(path / name, child, survivors)

    def _add_file(self, path: Path, key: _Key, survivors: Files) -> None:
        database = self._sqlite.durable_files(path, key)
        survivors.update({path: self._contents.get(key, b"")} if database is None else database)


def files_in(folder: Path) -> Files:
    """Return what is below ``folder`` now."""
    found: Files = {}
    for path in sorted(folder.rglob("*")):
        with suppress(FileNotFoundError):
            found[path] = None if path.is_dir() else path.read_bytes()
    return found


def put_back(folder: Path, files: Files) -> None:
    """Replace everything below ``folder`` with ``files``."""
    for path in folder.iterdir():
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    for path, content in files.items():
        if content is None:
            path.mkdir(mode=0o700)
        else:
            path.write_bytes(content)
            path.chmod(0o600)


def _torn(old: bytes, new: bytes) -> list[bytes]:
    """Return contents between ``old`` and ``new``. An append may end at any byte; a sector is overwritten whole."""
    if new.startswith(old):
        return [
            new[:end] for end in (len(old) + 3, (len(old) + len(new)) // 2, len(new) - 1) if len(old) < end < len(new)
        ]
    changed = [
        at for at in range(0, len(new), SECTOR_BYTES) if old[at : at + SECTOR_BYTES] != new[at : at + SECTOR_BYTES]
    ]
    return [new[:end] + old[end:] for end in sorted({*changed[1:2], *changed[1:][-1:]})]


def _key(found: os.stat_result) -> _Key:
    return (found.st_dev, found.st_ino)


def _read_whole(descriptor: int, size: int) -> bytes:
    try:
        return read_at(descriptor, size, 0)
    except OSError:  # the descriptor is write-only, so reopen the file for reading
        return Path(path_of(descriptor)).read_bytes() if os.fstat(descriptor).st_nlink else b""


__all__ = ["Killed"]
