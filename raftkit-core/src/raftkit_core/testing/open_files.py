"""What the kit must know about file descriptors, on each system."""

import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any
from unittest import mock

if sys.platform != "win32":
    import fcntl

CAN_WATCH_FILES = sys.platform != "win32"
"""Windows can neither sync a folder, nor rename or delete a file that an observer keeps open."""
_PATH_BYTES_MAX = 1024


def path_of(descriptor: int) -> str:
    """The path of an open file. Raises: OSError."""
    if sys.platform == "darwin":
        path = os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_PATH_BYTES_MAX)).partition(b"\0")[0])
    else:
        path = os.readlink(f"/dev/fd/{descriptor}")
    return path


def open_descriptors() -> dict[int, str]:
    """The path of each open file, and ``socket:`` with an id for each socket. Empty if the system does not tell."""
    found = {}
    for descriptor in map(int, os.listdir("/dev/fd") if CAN_WATCH_FILES and os.path.isdir("/dev/fd") else ()):
        with suppress(OSError):
            status = os.fstat(descriptor)
            found[descriptor] = f"socket:[{status.st_ino}]" if stat.S_ISSOCK(status.st_mode) else path_of(descriptor)
    return found


@contextmanager
def watched_syncs(instead: Callable[[str, Callable[[Any], object], Any], object]) -> Iterator[None]:
    """Call ``instead`` for each sync of a file or folder, with its name, the real function and the descriptor."""
    with ExitStack() as patches:
        for name in ("fsync", "fdatasync"):
            if hasattr(os, name):
                patches.enter_context(mock.patch.object(os, name, partial(instead, name, getattr(os, name))))
        if sys.platform == "darwin":
            real = fcntl.fcntl

            def control(descriptor: Any, command: int, *more: Any) -> Any:
                if command != fcntl.F_FULLFSYNC:
                    return real(descriptor, command, *more)
                instead("fsync", lambda each: real(each, command), descriptor)
                return 0

            patches.enter_context(mock.patch.object(fcntl, "fcntl", control))
        yield
