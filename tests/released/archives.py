"""The archives in which a release's stores and programs are kept."""

from __future__ import annotations

import tarfile
from pathlib import Path


def pack(folder: Path, target: Path) -> None:
    """Archive the content of ``folder``, without recording who owns the files."""
    with tarfile.open(target, "w:gz") as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=lambda info: info.replace(uid=0, gid=0, uname="", gname="", deep=False))
