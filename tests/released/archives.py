"""The archives in which a release's stores and programs are kept."""

from __future__ import annotations

import tarfile
from pathlib import Path


def pack(folder: Path, target: Path) -> None:
    """Archive the content of ``folder``, without recording who owns the files."""
    with tarfile.open(target, "w:gz") as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=lambda info: info.replace(uid=0, gid=0, uname="", gname="", deep=False))


def extract(archive: tarfile.TarFile, folder: Path, prefix: str = "") -> None:
    """Extract the files whose paths begin with ``prefix`` from one of the project's own archives."""
    archive.extractall(folder, (each for each in archive if each.name.startswith(prefix)))
