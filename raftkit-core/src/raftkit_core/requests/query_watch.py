"""Watches a query on any state machine: yields its result, and again each time the result changes."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import msgspec

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import Overloaded
from raftkit_core.requests.queries import LOOP_SECONDS, ThreadUse, thread_use
from raftkit_core.runtime.views import WorkerView
from raftkit_core.types.response import QueryAnswer
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.timeouts import checked_timeout

CHECK_SECONDS = 1.0
"""An idle watch checks this often that its node still hears a leader."""
IDLE_SECONDS = 30.0
"""Takes the place of ``CHECK_SECONDS`` if somebody else checks that for the watch."""
WATCH_PAUSE_SECONDS = 0.05
"""Minimum pause between two runs of a watched query, in seconds, from its first change on."""
PAUSE_PER_SECOND = 9
"""The pause after a check of queries is at least this many times as long as the check, so that checks take at most a
tenth of the node's time."""
RUN_SECONDS = 300.0
"""The timeout for one run of a watched query of a class."""
RUNS_PER_SECOND = 1000
"""How many queries a node runs for all watches that are not checked together. Any entry may change their results."""

_next_turn: WeakKeyDictionary[WorkerView, float] = WeakKeyDictionary()


class Watched:
    """What is known about the result of one watched query."""

    def __init__(self, query: Any, policy: ReadPolicy, next_index: int) -> None:
        self.query = query
        self.is_stale = policy is ReadPolicy.STALE
        self.next_index = next_index
        """The first log index that may have changed the result."""
        self.last: bytes | None = None
        """The last returned result, encoded by :func:`comparable`."""
        self.reads_time = False
        self.prepared: Any = None
        """The decoded query, which :class:`SharedWatches` keeps between its checks."""
        self.left_with: tuple[Any, int] = None, -1
        """What the query had read when it last stopped waiting, and the number of changes until then."""
        self.looks_up_keys = True
        """False once it has turned out to use its dicts in other ways."""
        self.is_long = False
        """Whether the query has needed a thread. The watch then runs it itself, and compares the results."""
        self.context = copy_context()


class SharedWatches(Protocol):
    """Checks all watched queries of a node together. The caller of each method bounds its time."""

    async def reached(self, watched: Watched) -> None:
        """Return when the entry ``watched.next_index`` is applied."""

    async def changed(self, watched: Watched) -> None:
        """Return when the query has another result than ``watched.last``, or raises, or the node has stopped.
        Raises: TimeoutError if the caller should check the node's contact."""


class QueryWatch:
    """The changing result of a query. Iterate with ``async for result in watch``. Intermediate results may be skipped;
    an older one never comes after a newer one.

    It ends only by an exception: that of the query, ``Stopped`` or ``Fatal`` when the node stops, or, unless its policy
    is ``stale``, ``QuorumNotEnough`` if the node has lost contact with its cluster. A watch needs no closing.
    """

    def __init__(
        self,
        ask: Callable[[ReadPolicy], Awaitable[Any]],
        worker: WorkerView,
        policy: ReadPolicy,
        from_revision: int = 0,
        check_contact: Callable[[], None] = lambda: None,
        shared: tuple[SharedWatches, Any] | None = None,
    ) -> None:
        """``shared`` is the object that checks the node's watched queries together, and this watch's query. Without it,
        the watch runs its query after every applied batch."""
        self._ask = ask
        self._check_contact = None if policy is ReadPolicy.STALE else check_contact
        self._worker = worker
        self._policy = policy
        """Read policy for the next execution of the query: the caller's the first time, then ``STALE``, which reads
        local state without asking the leader."""
        self._queries = None if shared is None else shared[0]
        self._watched = Watched(None if shared is None else shared[1], policy, from_revision)
        self._pause_until = 0.0
        self._idle_seconds = CHECK_SECONDS if shared is None else IDLE_SECONDS
        self._is_closed = False

    @property
    def position(self) -> int:
        """The log index up to which the last returned result is known to be current."""
        return max(self._watched.next_index - 1, 0)

    def __aiter__(self) -> QueryWatch:
        return self

    async def __anext__(self) -> Any:
        while not self._is_closed:
            for answer in await self.take():
                return answer.result
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the iteration. The watch of a remote client has the same method."""
        self._is_closed = True

    async def take(self, limit: int = 1, *, timeout: float | None = None) -> list[QueryAnswer]:
        """Return the next changed result in a list, which is empty if nothing changes within ``timeout`` seconds.
        Raises the same errors as iterating."""
        loop = asyncio.get_running_loop()
        watched = self._watched
        deadline = None if timeout is None else loop.time() + checked_timeout(timeout)
        while True:
            left = None if deadline is None else deadline - loop.time()
            if left is not None and left <= 0:
                return []
            pause = self._pause_until - loop.time()
            if pause > 0:
                await asyncio.sleep(pause if left is None else min(pause, left))
                continue
            check_in = CHECK_SECONDS if watched.last is None else self._idle_seconds
            try:
                async with asyncio.timeout(check_in if left is None else min(left, check_in)):
                    if self._queries is None:
                        await self._worker.wait_applied(watched.next_index)
                    elif watched.last is None:
                        await self._queries.reached(watched)
                    else:
                        await self._queries.changed(watched)
            except TimeoutError:
                if self._check_contact is not None:
                    self._check_contact()
                continue
            # One entry may wake all watches at once, so let other asyncio tasks run between their queries.
            await checkpoint(line="watches")
            # Read the index first, so that an entry that is applied during the query causes another run.
            applied = self._worker.applied_index
            use = ThreadUse()
            thread_use.set(use)
            try:
                result = await self._ask(self._policy)
            except Overloaded:
                if not watched.is_long:
                    raise
                self._pause_until = loop.time() + CHECK_SECONDS
                watched.prepared = None
                continue
            finally:
                thread_use.set(None)
            seconds = use.seconds if watched.is_long else 0
            watched.is_long = use.seconds > LOOP_SECONDS
            watched.reads_time |= use.has_read_time
            self._policy = ReadPolicy.STALE
            watched.next_index = applied + 1
            watched.prepared = None
            least = 0 if watched.last is None else WATCH_PAUSE_SECONDS
            self._pause_until = loop.time() + max(least, PAUSE_PER_SECOND * seconds)
            if self._queries is None:
                # Reserve the node's next free time, so that all such watches together keep to RUNS_PER_SECOND.
                turn = max(_next_turn.get(self._worker, 0.0), loop.time()) + 1 / RUNS_PER_SECOND
                _next_turn[self._worker] = turn
                self._pause_until = max(self._pause_until, turn)
            encoded = comparable(result)
            if encoded != watched.last:
                watched.last = encoded
                return [QueryAnswer(revision=applied, result=result)]


def comparable(result: Any) -> bytes:
    """Encode ``result`` so that equal results give equal bytes."""
    try:
        return msgspec.msgpack.encode(result, order="deterministic")
    except TypeError:  # The result has dict keys that are not strings, which msgspec cannot sort.
        return msgspec.msgpack.encode(result)


__all__ = ["QueryWatch"]
