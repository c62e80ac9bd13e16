"""Makes one file operation of a store fail, so that a case can try each of them in turn."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

OPERATIONS = (
    *("open", "write", "writev", "pwrite", "pwritev", "fsync", "fdatasync"),
    *("ftruncate", "truncate", "posix_fallocate", "replace", "rename", "unlink", "remove"),
)


@contextmanager
def failing_operation(folder: Path, number: int) -> Iterator[list[str]]:
    """Count the calls of ``os`` on descriptors of files and on paths below ``folder``, and fail the one with this
    ``number``. Yields the names of the calls so far."""
    calls: list[str] = []

    def counted(name: str, real: Callable[..., Any], target: Any, *more: Any, **options: Any) -> Any:
        if isinstance(target, int):
            is_counted = stat.S_IFMT(os.fstat(target).st_mode) in (stat.S_IFREG, stat.S_IFDIR)
        else:
            is_counted = isinstance(target, str | Path) and Path(target).is_relative_to(folder)
        if is_counted:
            calls.append(name)
            if len(calls) == number + 1:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(target, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in OPERATIONS:
            if hasattr(os, name):
                patch.setattr(os, name, partial(counted, name, getattr(os, name)))
        yield calls
