"""``segments:``: the log, vote and identity of one node in a folder of append-only files.

The contract is ``raftkit_core.storage.interface``. This module runs in the event loop and keeps no log state. It passes
each call to the log's thread, where ``SegmentStore`` runs the calls in their order, each completely, even if its caller
is cancelled.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from raftkit_core.errors import StorageError
from raftkit_core.storage.interface import LogBatch, LogState, RaftLogStorage, StorageInfo
from raftkit_core.storage.segments.store import SegmentStore
from raftkit_core.types.adapter import AdapterContext
from raftkit_core.types.entry import Entry
from raftkit_core.types.identity import StoreIdentity
from raftkit_core.util.tasks import shielded
from raftkit_core.util.thread_future import ThreadFuture


class SegmentLogStorage(RaftLogStorage):
    """A log in the folder ``path``; a relative path is in the node's ``data_dir``, if it has one."""

    takes_columns = True

    def __init__(self, path: str | Path) -> None:
        self._given = self._folder = Path(path)
        self._thread: _StoreThread | None = None
        self._closing: asyncio.Task[None] | None = None

    async def open(self, context: AdapterContext) -> StoreIdentity | None:
        if self._thread is not None:
            raise StorageError(f"{self._folder} is already open through this handle", verb="open")
        store = SegmentStore(((context.data_dir or Path()) / self._given).absolute(), context)
        self._folder = store.folder
        self._thread = _StoreThread(store)
        try:
            return await self._run(SegmentStore.open)
        except BaseException:
            await self.close()  # a cancelled caller must not leave a lock and a thread behind
            raise

    async def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            self._closing = asyncio.Task(thread.close(), name=f"close {self._folder}")
        if self._closing is not None and not self._closing.done():
            await shielded(self._closing)

    async def save_identity(self, identity: StoreIdentity) -> None:
        await self._run(SegmentStore.save_identity, identity)

    def write(self, batch: LogBatch) -> asyncio.Future[None]:
        return self._run(SegmentStore.write, batch)

    async def read_state(self) -> LogState:
        state: LogState = await self._run(lambda store: store.state)  # runs after all earlier writes
        return state

    async def read(self, start: int, stop: int, max_bytes: int) -> list[Entry]:
        return await self._run(SegmentStore.read, start, stop, max_bytes)

    async def payload_bytes(self, start: int, stop: int) -> int:
        return await self._run(SegmentStore.payload_bytes, start, stop)

    def overhead_bytes(self, start: int) -> int:
        return 0 if self._thread is None else self._thread.store.overhead_bytes(start)

    async def info(self) -> StorageInfo:
        size_bytes = 0
        details = {}
        dropped = ""
        if self._thread is not None:
            manifest, state = self._thread.store.manifest, self._thread.store.state
            size_bytes = manifest.active_bytes + sum(segment.size_bytes for segment in manifest.sealed)
            dropped = self._thread.store.dropped
            details = {
                "segments": str(len(manifest.sealed) + bool(manifest.active)),
                "purged": str(state.last_purged or "-"),
                "last": str(state.last_log_id or "-"),
            }
        durability = "every write is synced to the disk before it returns"
        return StorageInfo("segments", str(self._folder), size_bytes, durability, details, dropped)

    def local_folder(self) -> Path:
        return self._folder

    def local_files(self) -> Sequence[Path]:
        return () if self._thread is None else self._thread.store.listed_files()

    async def check_files(self, pause: Callable[[], Awaitable[None]]) -> bool:
        steps = await self._run(SegmentStore.check)
        while await self._run(lambda store: next(steps, False)):
            await pause()
        return True

    async def rewrite_files(self) -> bool:
        await self._run(SegmentStore.rewrite)
        return True

    async def release_disk_space(self) -> None:
        if self._thread is not None:
            await self._run(SegmentStore.shrink)

    async def scrub(self) -> bool:
        await self._run(SegmentStore.scrub)
        return True

    def _run[T](self, method: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
        if self._thread is None:
            raise StorageError(f"{self._folder} is not open", verb="open")
        return self._thread.run(method, arguments)


class _StoreThread:
    """Calls the methods of ``store``. It is a daemon, so that it does not keep a failed program alive: a write that it
    leaves unfinished was not acknowledged. The queue holds one job for each waiting caller."""

    def __init__(self, store: SegmentStore) -> None:
        self.store = store
        self._jobs: SimpleQueue[tuple[Callable[..., Any], tuple[object, ...], ThreadFuture[Any]] | None]
        self._jobs = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="raftkit-segments", daemon=True)
        self._thread.start()

    def run[T](self, method: Callable[..., T], arguments: tuple[object, ...]) -> asyncio.Future[T]:
        future: ThreadFuture[T] = ThreadFuture()
        self._jobs.put((method, arguments, future))
        return future

    def close(self) -> Coroutine[Any, Any, None]:
        """Queue the last job at once, so that the folder is released even if nobody awaits the result."""
        closed = self.run(SegmentStore.close, ())
        self._jobs.put(None)
        return self._join(closed)

    async def _join(self, closed: asyncio.Future[None]) -> None:
        await closed
        self._thread.join()  # it has finished its last job

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                self._run_job(*job)
            except MemoryError as error:
                # It could not report the result. Without this thread, every later call would hang.
                job[-1].finish(None, error)

    def _run_job(self, method: Callable[..., Any], arguments: tuple[object, ...], future: ThreadFuture[Any]) -> None:
        try:
            result = method(self.store, *arguments)
        except Exception as error:
            future.finish(None, error)
        else:
            future.finish(result, None)
