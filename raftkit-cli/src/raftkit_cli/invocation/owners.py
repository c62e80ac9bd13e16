"""Gives what root has written into a node's folder to that folder's owner, when the command ends.

That owner can change the folder meanwhile. So it is resolved once, and everything below it is reached through open
descriptors, never through a symbolic link. A file with a second name may belong elsewhere, and keeps its owner. So
does a file that replaces one of root's which another group or everybody may read.
"""

import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import click

DATA_LEVELS = 4
"""How deep a node's files lie below its data folder, at most."""


def keep_owner(folder: str | os.PathLike[str], levels: int = 1) -> None:
    """Cover so many ``levels`` below ``folder``. If it is missing, it will belong to the owner of the one above it."""
    if sys.platform != "win32" and os.geteuid() == 0 and (context := click.get_current_context(silent=True)):
        with suppress(OSError):  # the command itself reports a folder that it cannot use
            context.find_root().with_resource(_returning(os.path.realpath(folder), levels))


if sys.platform != "win32":

    @contextmanager
    def _returning(folder: str, levels: int) -> Iterator[None]:
        missing: list[str] = []
        while not os.path.exists(folder):
            folder, name = os.path.split(folder)
            missing.insert(0, name)
        top = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        owner = os.fstat(top)
        levels = 0 if owner.st_uid == 0 else levels + len(missing)
        before = {path: found for _, path, found in _of_root(top, missing, levels)}
        versions = {(found.st_ino, found.st_ctime_ns) for found in before.values()}
        try:
            yield
        finally:
            for descriptor, path, found in _of_root(top, missing, levels):
                old = before.get(path, found)
                is_shared = stat.S_ISREG(found.st_mode) and old.st_mode & found.st_mode & (stat.S_IRGRP | stat.S_IROTH)
                if (found.st_ino, found.st_ctime_ns) in versions:
                    continue
                with suppress(OSError):  # some file systems have no owners
                    if not is_shared or old.st_ino == found.st_ino:
                        os.fchown(descriptor, owner.st_uid, owner.st_gid)
                    elif found.st_gid == 0 and not found.st_mode & stat.S_IROTH:  # as root's umask 027 leaves it
                        os.fchown(descriptor, owner.st_uid, -1)
            os.close(top)

    def _of_root(
        folder: int, only: Sequence[str], levels: int, above: str = ""
    ) -> Iterator[tuple[int, str, os.stat_result]]:
        """Yield each of root's files and folders, opened, with its path and its status. Follow ``only`` first."""
        for name in (only[:1] or os.listdir(folder)) if levels else ():
            with suppress(OSError):  # a running node renames its files
                seen = os.lstat(name, dir_fd=folder)
                if not stat.S_ISDIR(seen.st_mode) and not (stat.S_ISREG(seen.st_mode) and seen.st_uid == 0):
                    continue
                descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
                try:
                    found = os.fstat(descriptor)
                    if is_folder := stat.S_ISDIR(found.st_mode):
                        yield from _of_root(descriptor, only[1:], levels - 1, f"{above}{name}/")
                    if found.st_uid == 0 and (levels > 1 if is_folder else found.st_nlink == 1):
                        yield descriptor, above + name, found
                finally:
                    os.close(descriptor)
