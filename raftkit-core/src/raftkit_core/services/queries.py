"""Runs the queries of a replicated class so that a long one does not block the event loop.

A query begins in the loop. If it still reads the state after ``LOOP_SECONDS``, it is interrupted, waits for a slot, and
begins again in a thread. Code that does not read the state cannot be interrupted. So the first call of a method is a
*trial* in a thread, and so is the call after one that has blocked the loop. A trial needs no slot, because a look-up
must not wait behind reports. A method that was slow in its trial begins in a thread until it is quick again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, NamedTuple

from raftkit_core.errors import Overloaded, RaftError, WaitTimeout
from raftkit_core.replicated.running.frozen import FrozenRun
from raftkit_core.replicated.running.machine import PreparedQuery, ReplicatedMachine
from raftkit_core.replicated.tracking.interrupter import Interrupted, LoopInterrupter
from raftkit_core.runtime.stalls import STALL_SECONDS
from raftkit_core.runtime.views import QueueView
from raftkit_core.system.outcomes import OUTCOMES_LEVEL
from raftkit_core.util.method_threads import MethodThread, with_short_turns

LOOP_SECONDS = 0.02
PATIENCE_SECONDS = 0.005
"""How long the event loop waits for a query's thread."""
QUICK_RUNS = 32
FIRST_TRIAL_ITEMS = 50_000
"""The first call of a method runs in the loop after all if its trial would copy more items."""
SLOTS = 2
WAITING_MAX = 64
"""One token may have one of the slots, and half of the waiting queries."""
POLL_SECONDS = 0.1
STUCK_SECONDS = 1.0
"""A query is stuck if it still runs this long after its caller has gone."""


class QueryCaller(NamedTuple):
    """What a server knows of the client for which it runs a query."""

    token: str | None = None
    """The name of its access token."""
    on_wait: Callable[[], Awaitable[None]] | None = None
    """Awaited several times a second while a long query waits or runs. It ends the query by raising."""
    confirm_seconds: float = inf
    """Limits the wait for the leader, so that the client has time left to ask another node."""


query_caller: ContextVar[QueryCaller] = ContextVar("query_caller", default=QueryCaller())  # noqa: B039 - immutable


@dataclass
class _History:
    """What this node knows of one method."""

    trial_items: float = FIRST_TRIAL_ITEMS
    """How much the next call may copy as a trial; 0 if it is none."""
    trial_began: float | None = None
    owed_runs: int = 0
    """The number of quick runs in a thread before it begins in the loop again."""
    has_blocked: bool = False
    rest_until: float = -inf
    """When it may use the loop again after an interruption. Many long calls would otherwise add up to a long step."""
    reads_time: bool | None = None


@dataclass(eq=False)
class _Call:
    query: PreparedQuery
    history: _History
    deadline: float
    refresh_time: Callable[[], Awaitable[None]] | None
    """None once the time is current enough."""
    caller: QueryCaller


class Queries:
    """Decides where each query of a node runs."""

    def __init__(self, core: QueueView, machine: ReplicatedMachine) -> None:
        self._core, self.machine, self._now = core, machine, machine.monitor.now
        self._loop = asyncio.get_running_loop()
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        self._waiting: list[_Call] = []
        self._in_slots: set[_Call] = set()
        self._thread_ended = asyncio.Event()

    @property
    def _has_threads(self) -> bool:
        return self._core.config.query_threads and self.machine.system_level >= OUTCOMES_LEVEL

    def reads_time(self, query: PreparedQuery) -> bool | None:
        """Whether the method has read the time in its last run in a thread; None before the first."""
        return self._histories[query.method.name].reads_time

    async def answer(self, query: Any, deadline: float, refresh_time: Callable[[], Awaitable[None]] | None) -> Any:
        """Run ``query``. If it reads the time, await ``refresh_time`` and run it again.

        Raises: BadCommand, Overloaded, WaitTimeout, Stopped; what the query raises.
        """
        prepared = await self.machine.prepare_one_query(query)
        try:
            result, has_read_time = self.in_loop(prepared), self.machine.has_read_time
            is_answered = not (has_read_time and refresh_time)
        except Interrupted:
            is_answered = has_read_time = False
        if not is_answered:
            call = _Call(prepared, self._histories[prepared.method.name], deadline, refresh_time, query_caller.get())
            if not has_read_time:
                result, has_read_time = await self._run(call)
            if has_read_time and await self._refresh_time(call):
                result, _ = await self._run(call)
        if isinstance(result, RaftError):
            raise result
        return result

    def in_loop(self, query: PreparedQuery) -> Any:
        """Return the result of ``query``, or its ``RaftError``. Raises: Interrupted if it cannot run here now."""
        history, has_threads = self._histories[query.method.name], self._has_threads
        interrupter = LoopInterrupter(self._now, LOOP_SECONDS)
        if has_threads and (history.trial_items or history.owed_runs or interrupter.began < history.rest_until):
            raise Interrupted
        try:
            return self.machine.answer(query.call(), interrupter if has_threads else None)
        except RaftError as error:
            return error
        finally:
            query.is_long = interrupter.is_over
            if interrupter.is_over:
                history.rest_until = self._now() + LOOP_SECONDS
            if (seconds := self._now() - interrupter.began) > STALL_SECONDS:
                self._core.stalls.ran(self.machine, query.method.name, self._core.stalls.now() - seconds)
                if history.has_blocked:
                    history.owed_runs = QUICK_RUNS
                else:  # the whole process may have been paused
                    history.trial_items, history.has_blocked = inf, True

    async def _run(self, call: _Call) -> tuple[Any, bool]:
        """Return the result or the ``RaftError``, and whether the query has read the time."""
        history = call.history
        while not (self._has_threads and (call.query.is_long or history.owed_runs)):
            await self.machine.settled()
            self._core.check_readable()
            with suppress(Interrupted):
                if history.trial_items and history.trial_began is None and self._has_threads:
                    return await self._trial(call)
                return self.in_loop(call.query), self.machine.has_read_time
            if history.trial_began is not None and self._now() - history.trial_began > STALL_SECONDS:
                break
            if not call.query.is_long and (history.trial_items or self._now() < history.rest_until):
                await self._wait(call, LOOP_SECONDS)
        await self._take_slot(call)
        return await self._in_thread(call, inf)

    async def _trial(self, call: _Call) -> tuple[Any, bool]:
        history = call.history
        history.trial_began = self._now()
        try:
            return await self._in_thread(call, history.trial_items)
        finally:
            history.trial_began = None

    async def _take_slot(self, call: _Call) -> None:
        token = call.caller.token
        own = sum(each.caller.token == token for each in self._waiting) if token else 0
        if max(len(self._waiting), 2 * own) >= WAITING_MAX:
            message = f"{call.query.method.name}() is a long query, and too many of those are waiting"
            raise Overloaded(message, hint="ask again later, or ask another node")
        self._waiting.append(call)
        try:
            while not self._is_next(call):
                await self._wait(call)
            self._in_slots.add(call)
            if call.history.reads_time:  # before the run, or it would run twice
                await self._refresh_time(call)
            await self.machine.settled()
            self._core.check_readable()
        except BaseException:
            self._release(call)
            raise
        finally:
            self._waiting.remove(call)

    def _is_next(self, call: _Call) -> bool:
        busy = {each.caller.token for each in self._in_slots} - {None}
        ready = (each for each in self._waiting if each.caller.token not in busy and each not in self._in_slots)
        return len(self._in_slots) < SLOTS and next(ready, None) is call

    async def _in_thread(self, call: _Call, items: float) -> tuple[Any, bool]:
        """As :meth:`_run`. Raises: Interrupted if the query would copy more than ``items``."""
        name, monitor, history = call.query.method.name, self.machine.monitor, call.history
        run, began = FrozenRun(self.machine, call.query, items, call.refresh_time is None), monitor.now()
        thread = MethodThread(partial(with_short_turns, run.run), "raftkit-query")
        try:
            thread.block(monitor.now, began + PATIENCE_SECONDS)
            if not thread.done():
                thread.add_done_callback(lambda _: self._call_in_loop(self._wake))
            while not thread.done():
                await self._wait(call)
        except BaseException:
            run.is_over = True
            thread.add_done_callback(lambda _: self._call_in_loop(partial(self._release, call)))
            self._loop.call_later(STUCK_SECONDS, monitor.abandoned, name, thread)
            monitor.ran(name, began)
            monitor.failed(name, "its caller has stopped waiting")
            self._judge(history, inf, inf)
            raise
        finally:
            history.reads_time = run.machine.has_read_time
            if (seconds := monitor.now() - began) > STALL_SECONDS:
                self._core.stalls.slow_query(name, seconds)
        self._release(call)
        if run.spare_items < 0 or not run.is_over:  # otherwise it has stopped early, for a current time
            self._judge(history, run.seconds, run.cpu_seconds)
        if run.spare_items < 0:
            raise Interrupted
        return thread.result(), run.machine.has_read_time

    def _judge(self, history: _History, seconds: float, cpu_seconds: float) -> None:
        """Decide where a method begins after a run in a thread. One that was interrupted keeps beginning in the loop,
        because its next call may be quick, and need no copy."""
        if history.trial_items or history.owed_runs:
            least = 1 if min(seconds, cpu_seconds) > LOOP_SECONDS else 0
            history.owed_runs = QUICK_RUNS if seconds > STALL_SECONDS else max(history.owed_runs - 1, least)
            history.trial_items = 0

    async def _refresh_time(self, call: _Call) -> bool:
        refresh, call.refresh_time = call.refresh_time, None
        if refresh is not None:
            await refresh()
        return refresh is not None

    async def _wait(self, call: _Call, seconds: float = POLL_SECONDS) -> None:
        """Wait until a thread ends, at most for ``seconds``. Raises: whatever ends ``call``."""
        self._core.check_running()
        if (left := call.deadline - self._loop.time()) <= 0:
            error = WaitTimeout(f"{call.query.method.name}() did not end in time", hint="raise the call's timeout")
            error.retryable = False  # it would only burden the next node
            raise error
        ended = self._thread_ended
        if call.caller.on_wait is not None:
            await call.caller.on_wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, left)):
                await ended.wait()

    def _release(self, call: _Call) -> None:
        self._in_slots.discard(call)
        self._wake()

    def _wake(self) -> None:
        self._thread_ended.set()
        self._thread_ended = asyncio.Event()

    def _call_in_loop(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(callback)


__all__ = ["QueryCaller", "query_caller"]
