"""Drops the tables of ``sqlite-kv`` that a restore has replaced, or has left unfinished.

One transaction could need as much room in the write-ahead log as the table has data. So this goes in steps, and those
of a large table take turns with the node's writes.
"""

import asyncio
from contextlib import suppress

from raftkit_core.errors import StorageError
from raftkit_sqlite.database import Database
from raftkit_sqlite.kv_session import KvSession

STEPS_AT_ONCE = 32
"""A start or a restore waits for so many steps."""
RETRY_SECONDS = 0.5


class Cleanup:
    def __init__(self, store: KvSession, database: Database) -> None:
        self._store = store
        self._database = database
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    async def start(self, steps: float = STEPS_AT_ONCE) -> bool:
        """Take up to ``steps`` steps, and leave the others to a task. Returns whether all is done. Raises:
        StorageError."""
        state = "more"
        while state == "more" and steps > 0 and not self._is_closed:
            state = await self._database.run(self._store.drop_step)
            steps = steps - 1
        if state != "done" and not self._is_closed:
            self.pause()
            self._task = asyncio.Task(self._finish(), name="drop unused tables")
        return state == "done"

    def pause(self) -> None:
        """Queue no further step until :meth:`start`."""
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        self._is_closed = True
        self.pause()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _finish(self) -> None:
        with suppress(StorageError):  # the next write reports it
            while (state := await self._database.run(self._store.drop_step)) != "done":
                if state == "postponed":
                    await asyncio.sleep(RETRY_SECONDS)
