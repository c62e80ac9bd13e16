"""Finds out which watched queries of a replicated class have a new result, in one task for all watches of a node.

A watch whose result stays the same is not woken, so a waiting client costs one call of its method for each check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Any

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import RaftError
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupted
from raftkit_core.runtime.views import StateView
from raftkit_core.services.classes.queries import Queries
from raftkit_core.services.cluster_time import TICK_SECONDS
from raftkit_core.services.query_watch import PAUSE_PER_SECOND, WATCH_PAUSE_SECONDS, Watched, comparable
from raftkit_core.util.checkpoint import checkpoint

CHECK_STEP_SECONDS = 0.001


class WatchedQueries:
    """The watches on one node that wait for a new result."""

    def __init__(self, core: StateView, queries: Queries, confirm: Callable[..., Awaitable[object]]) -> None:
        """``confirm`` is ``LinearizableReads.confirm``."""
        self._core = core
        self._queries = queries
        self._machine = queries.machine
        self._confirm = confirm
        self._waiting: dict[Watched, asyncio.Future[None]] = {}
        self._task: asyncio.Task[None] | None = None
        self._next_index = 0
        """The first log index that the last check did not cover."""
        self._pause_until = self._tick_at = 0.0

    async def reached(self, watched: Watched) -> None:
        """Return when the entry ``watched.next_index`` is applied. A watch that continues at this node waits for that
        entry, which an idle cluster writes only if somebody asks for the time. The caller bounds the time."""
        worker = self._core.worker
        await worker.wait_applied(watched.next_index - 1)
        if worker.applied_index < watched.next_index and not watched.is_stale:
            with suppress(Exception, Interrupted):  # the watch gets an error when it runs the query itself
                if self._queries.reads_time(PreparedQuery(self._machine, watched.query)) is None:
                    await self._queries.answer(watched.query, inf, None)
                self._result_of(watched)
            if watched.reads_time:
                await self._ask_for_time()
        await worker.wait_applied(watched.next_index)

    async def changed(self, watched: Watched) -> None:
        """Return when the query has another result than ``watched.last``, or raises, or the node has stopped. The
        caller bounds the time."""
        if (watched.prepared is None or watched.next_index < self._next_index) and self._has_changed(watched):
            return
        woken = self._waiting[watched] = asyncio.get_running_loop().create_future()
        if self._task is None or self._task.done():
            self._task = asyncio.Task(self._run())
        try:
            await woken
        finally:
            self._waiting.pop(watched, None)
            if not self._waiting and self._task is not None:
                self._task.cancel()
                self._task = None

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while True:
                await asyncio.sleep(self._pause_until - loop.time())
                await self._wait_for_entry()
                self._tick_at = loop.time() + TICK_SECONDS
                seconds = await self._check_all()
                self._pause_until = loop.time() + max(WATCH_PAUSE_SECONDS, PAUSE_PER_SECOND * seconds)
        except RaftError:  # the node has stopped; each watch gets that error when it runs its query
            for watched in self._waiting:
                self._wake(watched)

    async def _wait_for_entry(self) -> None:
        """Wait until a new entry is applied. If a watch reads the time, ask the leader for an entry once a second."""
        loop = asyncio.get_running_loop()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._tick_at):
                    return await self._core.worker.wait_applied(self._next_index)
            self._tick_at = loop.time() + TICK_SECONDS
            if any(each.reads_time and not each.is_stale for each in self._waiting):
                await self._ask_for_time()

    async def _ask_for_time(self) -> None:
        with suppress(RaftError):  # the watches find out by themselves that the node has lost its leader
            await self._confirm(ReadPolicy.READ_INDEX, TICK_SECONDS, with_time=True)

    async def _check_all(self) -> float:
        """Wake the watches whose result has changed. Returns the seconds that the queries took."""
        now = self._core.clock.monotonic
        await self._machine.settled()
        self._next_index = self._core.worker.applied_index + 1
        total, began = 0.0, now()
        for watched in list(self._waiting):
            if watched.next_index < self._next_index and self._has_changed(watched):
                self._wake(watched)
            if (seconds := now() - began) > CHECK_STEP_SECONDS:
                await checkpoint(line="watches")
                await self._machine.settled()
                total, began = total + seconds, now()
        return total + now() - began

    def _has_changed(self, watched: Watched) -> bool:
        core = self._core
        if core.fatal is not None or core.isolated is not None:
            return True
        if watched.is_long:
            return core.worker.applied_index >= watched.next_index
        try:
            if isinstance(result := self._result_of(watched), RaftError) or comparable(result) != watched.last:
                return True
        except Interrupted:
            return core.worker.applied_index >= watched.next_index
        except Exception:
            return True
        watched.next_index = core.worker.applied_index + 1
        return False

    def _result_of(self, watched: Watched) -> Any:
        """Raises: BadCommand, Interrupted."""
        prepared = watched.prepared = watched.prepared or PreparedQuery(self._machine, watched.query)
        try:
            result = watched.context.run(self._queries.in_loop, prepared, may_read_time=True)
        except Interrupted:
            watched.is_long = True
            watched.reads_time |= bool(self._queries.reads_time(prepared))
            raise
        watched.is_long = False
        watched.reads_time = self._machine.has_read_time
        return result

    def _wake(self, watched: Watched) -> None:
        woken = self._waiting.get(watched)
        if woken is not None and not woken.done():
            woken.set_result(None)
