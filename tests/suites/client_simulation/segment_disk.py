"""The real segment log in real files, in virtual time. A task takes the place of the log's thread.

A crash keeps every call of the store that has run, whether or not it was acknowledged. Torn writes are the subject of
``tests/core/storage``.
"""

import asyncio
import os
import shutil
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from raftkit_core.errors import StorageError
from raftkit_core.storage.segments import log_storage
from raftkit_core.storage.segments.files import SegmentFiles
from raftkit_core.storage.segments.store import SegmentStore
from raftkit_core.testing.simulation.sim_disk import SimDisk

_OPENING = ContextVar("OPENING")


@contextmanager
def segment_folder():
    """Give a folder for the logs of a run. Meanwhile logs start no threads, and nothing is really synced."""
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(log_storage, "_StoreThread", _StoreTask)
        patch.setattr(SegmentFiles, "prepare", lambda *arguments: None)
        for name in "fsync", "fdatasync":
            patch.setattr(os, name, lambda descriptor: None, raising=False)
        yield Path(folder)


class SegmentDisk(SimDisk):
    """Has its log below ``root``, and its snapshots in memory."""

    def __init__(self, node_id, random, root):
        super().__init__(node_id, random)
        self._root = root
        self.folder.mkdir(parents=True)

    @property
    def folder(self):
        return self._root / str(self.life)

    def crash(self):
        """The next node gets a copy, so that it does not see how the crashed one closes its files."""
        former = self.folder
        super().crash()
        shutil.copytree(former, self.folder)


class SegmentLog(log_storage.SegmentLogStorage):
    def __init__(self, disk):
        super().__init__(disk.folder / "log")
        self._disk = disk

    async def open(self, context):
        _OPENING.set(self._disk)
        return await super().open(context)

    def local_folder(self):
        """None, because the free space of the real disk must not change a run."""


class _StoreTask:
    def __init__(self, store):
        self.store = store
        self._disk = _OPENING.get()
        self._life = self._disk.life
        self._jobs = asyncio.Queue()
        self._task = asyncio.create_task(self._work())

    def run(self, method, arguments):
        future = asyncio.get_running_loop().create_future()
        self._jobs.put_nowait((method, arguments, future))
        return future

    async def close(self):
        self._jobs.put_nowait(None)
        await self._task

    async def _work(self):
        try:
            while job := await self._jobs.get():
                method, arguments, future = job
                try:
                    finish, outcome = future.set_result, await self._call(method, arguments)
                except Exception as error:
                    finish, outcome = future.set_exception, error
                if not future.done():
                    finish(outcome)
        finally:
            self.store.close()

    async def _call(self, method, arguments):
        disk = self._disk
        result = method(self.store, *arguments)
        if method in (SegmentStore.write, SegmentStore.save_identity):
            await asyncio.sleep(disk.random.uniform(*disk.latency))
            while disk.hung and disk.life == self._life:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            if disk.life != self._life:
                raise StorageError(f"the power of {disk.node_id} is gone")
        return result
