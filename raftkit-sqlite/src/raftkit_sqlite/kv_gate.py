"""Keeps overlapping queries from letting the write-ahead log of ``sqlite-kv`` grow without limit.

SQLite restarts the log only at a moment when no reader uses it (https://sqlite.org/wal.html, "Checkpoint starvation").
If a restart has failed, new queries wait until the running ones have ended and a checkpoint is done. Writes and reads
of single keys go on meanwhile.
"""

import asyncio

from raftkit_sqlite.database import Database
from raftkit_sqlite.kv_session import KvSession

GATE_WAIT_SECONDS = 1.0
"""How long new queries wait for the running ones. After that the log grows until the next checkpoint."""


class QueryGate:
    """Counts the running queries, in the event loop."""

    def __init__(self, store: KvSession, database: Database) -> None:
        self._store = store
        self._database = database
        self._running = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._pause = asyncio.Lock()
        self.is_closed = False

    async def enter(self) -> None:
        """Return when a query may begin. The caller must then call :meth:`leave`. Raises: StorageError."""
        if self._store.is_wal_held or self._pause.locked():
            async with self._pause:
                if self._store.is_wal_held:
                    await self._free_wal()
        self._running += 1
        self._is_idle.clear()

    def leave(self) -> None:
        self._running -= 1
        if not self._running:
            self._is_idle.set()

    async def _free_wal(self) -> None:
        try:
            async with asyncio.timeout(GATE_WAIT_SECONDS):
                await self._is_idle.wait()
        except TimeoutError:
            self._store.is_wal_held = False
        else:
            if not self.is_closed:
                await asyncio.shield(self._database.run(self._store.free_wal))
