"""Simulates a power loss for stores written in Python, by discarding all file changes that were not synced.

``os.fsync`` and ``os.fdatasync`` are patched while a folder is watched. A file keeps the content that it had at its
last sync. A folder keeps the names that it had at its own last sync, so a later rename or new file is undone. That is
the harshest reading of POSIX, so a store that survives here survives on every file system. Writers in C (SQLite) do not
sync through Python and cannot be watched.
"""

from __future__ import annotations

import os
import shutil
import stat
import threading
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any


class UnsyncedFiles:
    """Records what is synced in ``folder``. Its initial contents count as durable. Only one instance may be active at a
    time, because it patches ``os.fsync``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock = threading.Lock()
        self._contents: dict[tuple[int, int], bytes] = {}
        self._names: dict[tuple[int, int], dict[str, tuple[int, int]]] = {}
        self._kept_open: list[int] = []
        self._survivors: dict[Path, bytes | None] | None = None
        self._real: dict[str, Callable[[int], None]] = {}

    def __enter__(self) -> UnsyncedFiles:
        for path in [self.folder, *self.folder.rglob("*")]:
            self._remember(os.open(path, os.O_RDONLY))
        for name in ("fsync", "fdatasync"):
            if hasattr(os, name):
                self._real[name] = getattr(os, name)
                setattr(os, name, self._watched(self._real[name]))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name, function in self._real.items():
            setattr(os, name, function)
        for descriptor in self._kept_open:
            os.close(descriptor)
        self._kept_open.clear()

    def cut(self) -> None:
        """Simulate the power loss: only what was synced until now survives."""
        with self._lock:
            self._survivors = {}
            self._collect(self.folder, _key(os.stat(self.folder)), self._survivors)

    def restore(self) -> None:
        """Reset the folder to the files that survived :meth:`cut`."""
        assert self._survivors is not None, "cut() comes first"
        for path in self.folder.iterdir():
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
        for path, content in self._survivors.items():
            if content is None:
                path.mkdir(mode=0o700)
            else:
                path.write_bytes(content)
                path.chmod(0o600)

    def _watched(self, sync: Callable[[int], None]) -> Callable[[Any], None]:
        def watched(descriptor: Any) -> None:
            sync(descriptor)
            number = descriptor if isinstance(descriptor, int) else descriptor.fileno()
            with self._lock:
                if self._survivors is None:
                    self._remember(os.dup(number))

        return watched

    def _remember(self, descriptor: int) -> None:
        """Record the current content of this file or folder as durable. Keep it open, so that its inode is
        not reused.
        """
        self._kept_open.append(descriptor)
        found = os.fstat(descriptor)
        if stat.S_ISDIR(found.st_mode):
            with os.scandir(descriptor) as entries:
                self._names[_key(found)] = {entry.name: _key(entry.stat(follow_symlinks=False)) for entry in entries}
        elif stat.S_ISREG(found.st_mode):
            self._contents[_key(found)] = _read_whole(descriptor, found.st_size)

    def _collect(self, path: Path, key: tuple[int, int], survivors: dict[Path, bytes | None]) -> None:
        for name, child in self._names.get(key, {}).items():
            if child in self._names:
                survivors[path / name] = None
                self._collect(path / name, child, survivors)
            else:
                survivors[path / name] = self._contents.get(child, b"")


def _key(found: os.stat_result) -> tuple[int, int]:
    return (found.st_dev, found.st_ino)


def _read_whole(descriptor: int, size: int) -> bytes:
    try:
        return os.pread(descriptor, size, 0)
    except OSError:  # the descriptor is write-only, so reopen the file for reading
        with open(f"/proc/self/fd/{descriptor}", "rb") as handle:
            return handle.read()
