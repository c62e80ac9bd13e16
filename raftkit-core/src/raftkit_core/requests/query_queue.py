"""Makes slow queries wait before they begin, and refuses those whose result would come too late.

Each type of query has its own queue, so a slow one does not delay a quick one.

- A query that blocks the event loop takes turns with the node's other work.
- Awaitable queries run concurrently, without a limit, until they time out because of each other. Then only as many run
  as the state machine has lately finished in ``QUERY_SHARE`` of a timeout. The others wait for at most that time.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from contextlib import suppress
from math import inf
from typing import Any

from raftkit_core.errors import Overloaded, WaitTimeout
from raftkit_core.requests.queries import query_caller
from raftkit_core.runtime.overload import (
    NOTICED_SECONDS,
    OVERLOAD_LASTS_SECONDS,
    QueueCounts,
    current_caller,
    longest_wait,
)
from raftkit_core.runtime.views import StateView
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.loop_thread import RunningQuery, running_query
from raftkit_core.util.timeouts import within

BLOCKING_SECONDS = 0.002
"""After a query has blocked the event loop for this long, the next one of its type waits for its turn."""
QUERY_SHARE = 0.4
RUNNING_QUERIES_MIN = 4
QUERY_TYPES_MAX = 1024


def refuse_query(name: str, counts: QueueCounts) -> Overloaded:
    counts.refused += 1
    message = f"{name} is a long query, and too many of those are waiting"
    return Overloaded(message, hint="ask again later, or ask another node")


async def wait_for_loop(name: str, deadline: float, counts: QueueCounts) -> None:
    """Wait behind the other queries called ``name`` that block the event loop. Raises: Overloaded if too little time is
    left then; whatever the caller's ``on_wait`` raises."""
    now = asyncio.get_running_loop().time
    began = now()
    await _tell_caller()
    counts.waiting += 1
    try:
        await checkpoint(line=f"query {name}")
    finally:
        counts.waiting -= 1
    await _tell_caller()
    if now() - began > max(longest_wait(deadline - began, NOTICED_SECONDS), NOTICED_SECONDS):
        raise refuse_query(name, counts)


async def _tell_caller() -> None:
    """Keep a remote client from taking this node for dead, and from sending the query to the next one too."""
    if (on_wait := query_caller.get().on_wait) is not None:
        await on_wait()


class _Kind:
    """The awaitable queries of one type."""

    def __init__(self) -> None:
        self.running = 0
        self.limited_until = -inf
        self._fastest = inf
        self._last_began = -inf
        self._last_ended = -inf
        self._ends: deque[float] = deque()
        """When queries have succeeded, within the last ``_span`` seconds of a limit."""
        self._span = 0.0
        self._turn = asyncio.Lock()
        self.has_ended = asyncio.Event()

    def is_slow(self, now: float) -> bool:
        """Whether the state machine takes long for these queries, but does not hang."""
        duration = self._last_ended - self._last_began
        silence = now - self._last_ended
        return duration > NOTICED_SECONDS and silence < duration

    def note_success(self, began: float, now: float) -> None:
        self._fastest = min(self._fastest, now - began)
        self._last_began = max(self._last_began, began)
        self._last_ended = now
        if now < self.limited_until:
            self._ends.append(now)

    def note_timeout(self, began: float, now: float) -> None:
        """Begin a limit if this query has timed out because of the others."""
        span = QUERY_SHARE * (now - began)
        half_time = (began + now) / 2
        # No limit helps a machine that hangs, a query that is slow by itself, or a type that always takes that long.
        is_machine_working = self._last_ended > half_time
        was_overtaken = self._last_began >= half_time
        is_quick_alone = self._fastest < span / 2
        if is_machine_working and not was_overtaken and is_quick_alone:
            self._span = span
            self.limited_until = now + OVERLOAD_LASTS_SECONDS

    async def gets_room(self, seconds: float) -> bool:
        now = asyncio.get_running_loop().time
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), self._turn:
                while self.running >= self._limit(now()):
                    self.has_ended.clear()
                    await self.has_ended.wait()
                return True
        # Refusals prolong the limit, but only while queries still end.
        self.limited_until = max(self.limited_until, self._last_ended + OVERLOAD_LASTS_SECONDS)
        return False

    def _limit(self, now: float) -> int:
        """By Little's law, a query takes ``_span`` if as many run at once as end within that time."""
        while self._ends and self._ends[0] < now - self._span:
            self._ends.popleft()
        return max(len(self._ends), RUNNING_QUERIES_MIN)


class QueryQueue:
    """Runs the queries of a state machine that is not a replicated class, and functions on any machine."""

    def __init__(self, core: StateView) -> None:
        self._core = core
        self._counts = core.queues.queries
        self._now = asyncio.get_running_loop().time
        self.slow: dict[object, _Kind | None] = {}
        """The types of the queries that need :meth:`wait`. The value is None if they block the event loop."""

    async def wait(self, key: object, deadline: float) -> None:
        """Return when a query of the type ``key`` may begin. Raises: Overloaded."""
        name = getattr(key, "__name__", "the function")
        if (kind := self.slow[key]) is None:
            await wait_for_loop(name, deadline, self._counts)
        elif self._now() < kind.limited_until:
            await _tell_caller()
            self._counts.waiting += 1
            try:
                if not await kind.gets_room(QUERY_SHARE * (deadline - self._now())):
                    raise refuse_query(name, self._counts)
            finally:
                self._counts.waiting -= 1
        elif kind.is_slow(self._now()):
            await _tell_caller()
        if current_caller.get().has_left():
            raise Overloaded("the query's caller has given up")

    def note_blocking(self, key: object, seconds: float) -> None:
        if self.slow.get(key) is None:
            if seconds > BLOCKING_SECONDS:
                self._remember(key, None)
            else:
                self.slow.pop(key, None)

    def _remember(self, key: object, kind: _Kind | None) -> None:
        self.slow[key] = kind
        if len(self.slow) > QUERY_TYPES_MAX:
            del self.slow[next(iter(self.slow))]

    async def finish(self, key: object, query: Awaitable[Any], deadline: float, timeout: float) -> Any:
        """Await a query that has just begun. Raises: WaitTimeout; the query's own errors."""
        if (kind := self.slow.get(key)) is None:
            self._remember(key, kind := _Kind())
        machine = self._core.worker.machine.name
        began = self._now()
        token = running_query.set(running := RunningQuery(id(self), current_caller.get().has_left))
        kind.running += 1
        try:
            result = await within(query, max(deadline - began, 0.001), f"a query of the state machine {machine}")
        except TimeoutError:
            kind.note_timeout(began, self._now())
            self._core.check_running()
            raise WaitTimeout(f"the state machine {machine} gave no answer within {timeout} s") from None
        finally:
            running.has_begun = True  # a task that the query has started may outlive it
            kind.running -= 1
            kind.has_ended.set()
            running_query.reset(token)
        kind.note_success(began, self._now())
        return result
