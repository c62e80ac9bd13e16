"""What operators and host programs do to a store, whether it is a log or a state machine. Each function returns what
has gone wrong, or None."""

import os
import shutil
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Any

import pytest

from raftkit_core.errors import StorageError
from raftkit_core.storage.lock import LOCK_SUFFIX, is_copy
from raftkit_core.testing.conformance.kit import not_shown
from raftkit_core.testing.conformance.other_process import Job, other_process
from raftkit_core.types.space import UsesDisk

COPIED_FILES_MAX = 8
WATCH_ADVICE = "list it in local_files, and pass it to StoreLock.watch_files in open and after a rewrite"


def _files_of(adapter: UsesDisk) -> list[Path]:
    folder = adapter.local_folder()
    present = [path for path in (folder.rglob("*") if folder else ()) if path.is_file() and path.suffix != LOCK_SUFFIX]
    return sorted(adapter.local_files() or present)


async def loss_behind_a_copy(
    opened: Callable[[], AbstractAsyncContextManager[Any]],
    write: Callable[[Any], Awaitable[object]],
    read: Callable[[Any], Awaitable[object]],
) -> str | None:
    """Put a copy in the place of each file of an open store, as rsync does. Unless the node would notice that, a later
    write must survive. ``scrub`` stands for any rewrite of the files."""
    if sys.platform == "win32":
        not_shown("what a copy in the place of an open file does, because Windows does not allow one")
    for is_rewritten in (False, True):
        async with opened() as adapter:
            await write(adapter)
            if is_rewritten and not await adapter.scrub():
                break
            if not (files := _files_of(adapter)[:COPIED_FILES_MAX]):
                pytest.skip("this adapter has no local files")
            unnoticed = [path for path in files if not _replace_unless_noticed(adapter, path)]
            with suppress(StorageError):  # a refused write is not lost
                await write(adapter)
            try:
                expected = await read(adapter)
            except StorageError:
                if not unnoticed:
                    raise
                return f"the store cannot be read after a copy has replaced {unnoticed[0].name}: {WATCH_ADVICE}"
        with suppress(StorageError):
            async with opened() as adapter:
                if await read(adapter) == expected:
                    continue
        return (
            f"a write is lost after a copy has replaced {' and '.join(each.name for each in unnoticed)}: {WATCH_ADVICE}"
        )
    return None


def _replace_unless_noticed(adapter: UsesDisk, path: Path) -> bool:
    """Return whether a node would notice a copy at ``path``. If so, the original is put back."""
    original, copy = (path.with_name(f"{path.name}.{each}") for each in ("original", "copy"))
    os.link(path, original)
    os.replace(shutil.copy(path, copy), path)
    if is_noticed := is_copy(path) and path in adapter.local_files():
        original.replace(path)
    original.unlink(missing_ok=True)
    return is_noticed


def fault_after_a_closed_loop(url: str | None, folder: Path, job: Job) -> str | None:
    """Run a ``job`` with the action ``abandon``. A closed loop leaves tasks behind, so that needs another process."""
    with other_process(url, folder) as do:
        faults = do(job)
    return f"{faults[0]}: use raftkit_core.util.loop_lock.LoopLock in place of asyncio.Lock" if faults else None
