"""Finds out which watched queries of a replicated class have a new result. The other watches are not woken.

After each batch of entries, the queries that have read something which it has changed are *checked*: they run again.
Each method has a *round* of checks with its own task and pace, so that it delays no other method. A slow round checks
all queries, because one may also read a global variable or the wall clock.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import RaftError
from raftkit_core.replicated.running.machine import PreparedQuery
from raftkit_core.replicated.tracking.interrupter import Interrupted
from raftkit_core.replicated.tracking.reads import Readers, Reads
from raftkit_core.requests.cluster_time import TICK_SECONDS
from raftkit_core.requests.query_watch import PAUSE_PER_SECOND, WATCH_PAUSE_SECONDS, Watched, comparable
from raftkit_core.runtime.views import StateView
from raftkit_core.services.classes.queries import Queries
from raftkit_core.util.checkpoint import checkpoint

CHECK_STEP_SECONDS = 0.001
PAUSE_PER_QUIET_SECOND = 0.1
"""A round's pause grows with the time since one of its watches had a result, up to ``WATCH_PAUSE_SECONDS``. So a busy
queue wakes its workers at once, and a result that stays the same costs writes little."""
SLOW_PAUSE_PER_SECOND = 99
"""The slow round takes at most a hundredth of the node's time."""


@dataclass(eq=False, slots=True)
class _Round:
    due: dict[_Waiter, None] = field(default_factory=dict)
    pause_until: float = 0.0
    answered_at: float = 0.0
    seconds: float = 0.0
    """The time that its last checks took."""


@dataclass(eq=False, slots=True)
class _Waiter:
    watched: Watched
    reads: Reads
    round: _Round
    woken: asyncio.Future[None]


class WatchedQueries:
    """The watches on one node that wait for a new result. Its tasks run only while there are some."""

    def __init__(self, core: StateView, queries: Queries, confirm: Callable[..., Awaitable[object]]) -> None:
        """``confirm`` is ``LinearizableReads.confirm``."""
        self._core = core
        self._queries = queries
        self._machine = queries.machine
        self._confirm = confirm
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[_Waiter, None] = {}
        self._readers = Readers[_Waiter]()
        self._rounds = defaultdict[str | None, _Round](_Round)
        """By method. The queries that need a thread share one, because their watches run them."""
        self._slow = _Round()
        self._running: dict[_Round, asyncio.Task[None]] = {}
        self._dispatcher: asyncio.Task[None] | None = None
        self._next_index = self._next_slow_index = 0
        """The first log indexes that the dispatcher and the slow round have not covered."""
        self._tick_at = 0.0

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
        caller bounds the time. Raises: TimeoutError if the caller should check the node's contact."""
        has_answered = watched.prepared is None
        (reads, changes), watched.left_with = watched.left_with, (None, -1)
        is_known = changes == self._readers.changes and watched.next_index >= self._next_slow_index
        if (has_answered or not is_known or reads.is_outdated) and (reads := self._check(watched)) is None:
            return
        round = self._rounds[None if watched.is_long else watched.prepared.method.name]
        if has_answered:
            round.answered_at = self._loop.time()
        waiter = _Waiter(watched, reads, round, self._loop.create_future())
        self._waiting[waiter] = None
        self._readers.add(reads, waiter)
        if self._dispatcher is None or self._dispatcher.done():
            self._machine.report_changes_to(self._readers)
            self._dispatcher = asyncio.Task(self._dispatch())
        try:
            await waiter.woken
        finally:
            self._leave(waiter)

    def _leave(self, waiter: _Waiter) -> None:
        del self._waiting[waiter]
        waiter.round.due.pop(waiter, None)
        self._readers.remove(waiter.reads)
        waiter.watched.left_with = waiter.reads, self._readers.changes
        if not self._waiting and self._dispatcher is not None:
            for task in self._dispatcher, *self._running.values():
                task.cancel()
            self._dispatcher = None
            self._running.clear()

    # --- which queries are checked, and when --------------------------------------------------------------------------

    async def _dispatch(self) -> None:
        core = self._core
        with suppress(RaftError):  # the node has stopped or diverged; each watch gets that error when it runs its query
            while True:
                if self._next_slow_index < self._next_index:
                    self._start(self._slow)
                await self._wait_for_entry()
                core.check_readable()
                self._tick_at = self._loop.time() + TICK_SECONDS
                if self._next_slow_index == self._next_index:  # let the other rounds go first
                    self._slow.pause_until = max(self._slow.pause_until, self._loop.time() + WATCH_PAUSE_SECONDS)
                self._next_index = core.worker.applied_index + 1
                for waiter in self._readers.take_outdated(self._machine.time_ms):
                    waiter.round.due[waiter] = None
                    self._start(waiter.round)
        for waiter in self._waiting:
            self._wake(waiter)

    async def _wait_for_entry(self) -> None:
        """Wait until a new entry is applied. Once a second, end the watches if the node has lost its cluster, and ask
        the leader for an entry if a watch reads the time."""
        core = self._core
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._tick_at):
                    return await core.worker.wait_applied(self._next_index)
            self._tick_at = self._loop.time() + TICK_SECONDS
            core.check_readable()
            try:
                core.contact.check_once_joined()
            except RaftError:
                for waiter in self._waiting:
                    if not waiter.watched.is_stale and not waiter.woken.done():
                        waiter.woken.set_exception(TimeoutError())  # the watch then checks the contact for its caller
            if any(each.watched.reads_time and not each.watched.is_stale for each in self._waiting):
                await self._ask_for_time()

    async def _ask_for_time(self) -> None:
        with suppress(RaftError):  # the watches find out by themselves that the node has lost its leader
            await self._confirm(ReadPolicy.READ_INDEX, TICK_SECONDS, with_time=True)

    def _start(self, round: _Round) -> None:
        if round not in self._running or self._running[round].done():
            self._running[round] = asyncio.Task(self._run_slow() if round is self._slow else self._run(round))

    async def _run(self, round: _Round) -> None:
        now = self._loop.time
        while round.due:
            if (pause := round.pause_until - now()) > 0:
                await asyncio.sleep(pause)
            due, round.due = round.due, {}
            round.seconds = await self._check_all(each for each in due if each.reads.is_outdated)
            # The busy rounds share about a tenth of the time. None waits longer than if all were checked together.
            seconds = sum(min(each.seconds, round.seconds) for each, task in self._running.items() if not task.done())
            quiet = min(PAUSE_PER_QUIET_SECOND * (now() - round.answered_at), WATCH_PAUSE_SECONDS)
            round.pause_until = now() + max(quiet, PAUSE_PER_SECOND * seconds)

    async def _run_slow(self) -> None:
        now = self._loop.time
        while self._next_slow_index < self._next_index:
            await asyncio.sleep(self._slow.pause_until - now())
            index = self._next_slow_index = self._next_index
            seconds = await self._check_all(each for each in list(self._waiting) if each.watched.next_index < index)
            self._slow.pause_until = now() + max(WATCH_PAUSE_SECONDS, SLOW_PAUSE_PER_SECOND * seconds)

    async def _check_all(self, waiters: Iterable[_Waiter]) -> float:
        """Wake those whose result has changed. Returns the seconds that the queries took."""
        now = self._core.clock.monotonic
        await self._machine.settled()
        total = 0.0
        began = now()
        for waiter in waiters:
            if waiter.woken.done():
                continue
            if (reads := self._check(waiter.watched)) is None:
                self._wake(waiter)
            else:
                self._readers.remove(waiter.reads)
                self._readers.add(reads, waiter)
                waiter.reads = reads
            if (seconds := now() - began) > CHECK_STEP_SECONDS:
                await checkpoint(line="watches")
                await self._machine.settled()
                total = total + seconds
                began = now()
        return total + now() - began

    def _wake(self, waiter: _Waiter) -> None:
        if not waiter.woken.done():
            waiter.woken.set_result(None)
            waiter.reads.is_outdated = True
            waiter.round.answered_at = self._loop.time()

    # --- one check ----------------------------------------------------------------------------------------------------

    def _check(self, watched: Watched) -> Reads | None:
        """Return what the result depends on; None if the watch must run its query, because that may have changed."""
        core = self._core
        if core.fatal is not None or core.isolated is not None:
            return None
        reads = Reads()
        if not watched.is_long:
            try:
                with self._machine.noting(reads):
                    result = self._result_of(watched)
                if isinstance(result, RaftError) or comparable(result) != watched.last:
                    return None
                watched.next_index = core.worker.applied_index + 1
                return self._narrowed(watched, reads)
            except Interrupted:
                pass
            except Exception:
                return None
        reads.note_any_entry()
        return reads if core.worker.applied_index < watched.next_index else None

    def _narrowed(self, watched: Watched, reads: Reads) -> Reads:
        """Run the query once more, to learn which keys of its dicts it looks up. If that is in vain, never again."""
        if not (reads.may_be_narrowed and watched.looks_up_keys):
            return reads
        watched.looks_up_keys = False
        with suppress(Exception, Interrupted):
            with self._machine.noting(keys := Reads(by_key=True)):
                result = watched.context.run(self._queries.try_in_loop, watched.prepared)
            watched.looks_up_keys = keys.has_keys and comparable(result) == watched.last
        return keys if watched.looks_up_keys else reads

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
