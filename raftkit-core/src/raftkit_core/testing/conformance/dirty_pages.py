"""Asks Linux whether a write has reached the disk. That also works for drivers in C, whose syncs Python cannot see.

``cachestat(2)``, new in Linux 6.5, counts the pages of a file that are changed only in memory. A store also has files
that need no sync, such as locks and text logs. So each write carries a marker, and only files that contain it count.
"""

import ctypes
import os
import platform
import secrets
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftkit_core.testing.conformance.kit import not_shown
from raftkit_core.testing.power import files_in

WRITES = 8
"""The kernel may write a page back at any time, which hides a missing sync. It will not do so after every write."""
_CACHESTAT = 451
_MACHINES = ("x86_64", "aarch64", "riscv64", "ppc64le", "s390x")
"""The processors on which the system call has that number."""


async def check_synced(folder: Path, write: Callable[[int, bytes], Awaitable[object]]) -> None:
    """Assert that ``write(number, marker)`` leaves ``marker`` in a file below ``folder`` that has no dirty page."""
    if not _counts_dirty_pages(folder):
        not_shown("that writes are synced, which needs Linux 6.5, and a temporary folder on a disk such as ext4")
    for number in range(WRITES):
        marker = secrets.token_hex(16).encode()
        before = files_in(folder)
        await write(number, marker)
        dirty = {path: _dirty_pages(path) for path in folder.rglob("*") if path.is_file()}  # noqa: ASYNC240
        after = files_in(folder)
        holders = [path for path in dirty if marker in (after.get(path) or b"")]
        if not holders and number:
            continue  # a page's header may have split the marker
        if not holders and after == before:
            pytest.skip("this adapter does not write to files in the test's folder")
        if not holders:
            not_shown("that writes are synced, because no file in the test's folder contains the written bytes")
        names = ", ".join(str(path.relative_to(folder)) for path in holders)
        assert not all(map(dirty.get, holders)), f"{names} is not synced after a write: turn on the driver's sync"


def _counts_dirty_pages(folder: Path) -> bool:
    if sys.platform != "linux" or platform.machine() not in _MACHINES:
        return False
    with tempfile.NamedTemporaryFile(dir=folder, buffering=0) as probe:
        for _ in range(WRITES):
            probe.write(b"probe")
            if _dirty_pages(Path(probe.name)):
                os.fsync(probe.fileno())
                return _dirty_pages(Path(probe.name)) == 0
    return False


def _dirty_pages(path: Path) -> int | None:
    """Return the number of pages that are dirty or being written; None if the kernel does not tell."""
    whole_file, counts = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    try:
        with path.open("rb") as file:
            has_failed = ctypes.CDLL(None).syscall(_CACHESTAT, file.fileno(), whole_file, counts, 0)
    except FileNotFoundError:
        return None
    _cached, dirty, in_writeback, *_ = counts
    return None if has_failed else int(dirty + in_writeback)
