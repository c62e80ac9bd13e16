"""Interrupts a store at each of its file operations in turn: with a failure, or with the work of somebody else."""

import errno
import os
import stat
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.testing.open_files import watched_syncs

REPEATS_MAX = 3
"""Of a series of equal calls on one file, such as the writes that fill it, only so many are counted."""
LOCKS = ("flock", "lockf")
OS_FUNCTIONS = (
    *("open", "write", "writev", "pwrite", "pwritev"),
    *("ftruncate", "truncate", "posix_fallocate", "replace", "rename", "unlink", "remove"),
)


def failing_operation(folder: Path, number: int) -> AbstractContextManager[list[str]]:
    """Fail the one of the :func:`watched_operations` that has this ``number``."""

    def fail(at: int) -> None:
        if at == number:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    return watched_operations(folder, fail)


@contextmanager
def watched_operations(folder: Path, before: Callable[[int], object]) -> Iterator[list[str]]:
    """Count the calls of ``os`` and ``fcntl`` on descriptors of files and on paths below ``folder``, and pass the
    number of each to ``before``, in the calling thread. Yields the names of the calls so far."""
    calls: list[str] = []
    recent: deque[tuple[str, object]] = deque(maxlen=REPEATS_MAX)

    def counted(name: str, real: Callable[..., Any], target: Any, *more: Any, **options: Any) -> Any:
        if isinstance(target, int):
            is_counted = stat.S_IFMT(os.fstat(target).st_mode) in (stat.S_IFREG, stat.S_IFDIR)
        else:
            is_counted = Path(target).is_relative_to(folder) if isinstance(target, str | Path) else name in LOCKS
        if is_counted and recent.count((name, target)) < REPEATS_MAX:
            recent.append((name, target))
            calls.append(name)
            before(len(calls) - 1)
        return real(target, *more, **options)

    with pytest.MonkeyPatch.context() as patch, watched_syncs(counted):
        for module, names in ((os, OS_FUNCTIONS), (sys.modules.get("fcntl"), LOCKS)):
            for name in names:
                if hasattr(module, name):
                    patch.setattr(module, name, partial(counted, name, getattr(module, name)))
        yield calls
