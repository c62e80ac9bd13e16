"""Remembers where a folder was when the node started, to tell a deletion from a changed link or a detached volume."""

import os
import re
from contextlib import suppress
from pathlib import Path


def real_path(path: Path) -> Path:
    """Unlike ``Path.resolve``, leave a loop of links to whoever opens the path."""
    return Path(os.path.realpath(path))


class Place:
    """The folder that the path ``configured`` leads to now. The methods block."""

    def __init__(self, configured: Path) -> None:
        self.configured = configured
        self.real = real_path(configured)
        self._first = _nearest_existing(self.real)
        self._mounts = _mounts_above(self.real)

    def locate(self, path: Path) -> Path:
        """Where ``path``, which may be named through the configured folder, was at the start."""
        if self.real == self.configured or not path.is_relative_to(self.configured):
            return path
        return self.real / path.relative_to(self.configured)

    def redirection(self) -> str | None:
        if self.configured == self.real or real_path(self.configured) == self.real:
            return None
        return f"{self.configured} no longer leads to {self.real}"

    def is_detached(self) -> bool:
        now = _nearest_existing(self.real)
        has_other_device = self._first is not None and now is not None and now.st_dev != self._first.st_dev
        return has_other_device or not self._mounts <= _mounts_above(self.real)

    def is_same_folder(self) -> bool:
        now = _nearest_existing(self.real)
        return self._first is not None and now is not None and os.path.samestat(self._first, now)


def _nearest_existing(path: Path) -> os.stat_result | None:
    for each in (path, *path.parents):
        with suppress(OSError):
            return each.stat()
    return None


def _mounts_above(path: Path) -> set[str]:
    """A bind mount may have the device of its mount point. Only Linux lists such mounts."""
    try:
        lines = Path("/proc/self/mounts").read_bytes().splitlines()
    except OSError:
        return set()
    points = (re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), line.split(b" ")[1]) for line in lines)
    return set(map(os.fsdecode, points)).intersection(map(str, (path, *path.parents)))
