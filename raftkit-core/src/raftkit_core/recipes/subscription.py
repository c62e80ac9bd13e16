"""The caller's side of ``Topics.subscribe``."""

import logging
from collections import deque
from typing import Any, Self

import msgspec

from raftkit_core.errors import RaftError
from raftkit_core.replicated.calls import Answers
from raftkit_core.replicated.procedures import is_blocking
from raftkit_core.util.waiting import pause, run_blocking

log = logging.getLogger("raftkit")

PAGE_MESSAGES = 1000
RETRY_SECONDS = 0.5


class Message[T](msgspec.Struct, frozen=True):
    """A published ``item``. Its ``cursor`` leads to the next message of its topic. Cursors grow, with gaps."""

    cursor: int
    item: T


class Subscription[T]:
    """The messages of one topic. Use ``async for``, or plain ``for`` with a blocking connection.

    It waits through an outage, for which it logs one warning. It loses nothing if a wait for the next message is
    cancelled, as by ``asyncio.timeout``. Only one task or thread may iterate it at a time.

    Iterating raises ``FellBehind``, and errors that are not retryable, such as ``AccessDenied``, or ``Stopped`` if
    the program's own node has stopped.
    """

    def __init__(self, topics: Any, topic: str, cursor: int) -> None:
        self._topics = topics
        self._topic = topic
        self._cursor = cursor
        """That of the last fetched message."""
        self._last = cursor
        """The topic's cursor, as far as it is known."""
        self._fetched = deque[Message[T]]()
        self._watch: Answers[int] | None = None
        self._has_warned = False
        self._is_closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[T]:
        while not self._is_closed:
            if self._fetched:
                return self._fetched.popleft()
            try:
                await self._fetch()
                self._has_warned = False
            except Exception as error:
                await self._end_watch()
                if not (isinstance(error, RaftError) and error.retryable):
                    raise
                if not self._has_warned:
                    log.warning("the subscription to %r waits for the cluster: %s", self._topic, error)
                self._has_warned = True
                await pause(RETRY_SECONDS, on_blocking_connection=is_blocking(self._topics))
        raise StopAsyncIteration

    async def _fetch(self) -> None:
        """Read the next messages if there may be any, and otherwise wait until the topic's cursor changes."""
        if self._last == self._cursor:
            if self._watch is None:
                self._watch = self._topics.cursor(self._topic).watch()
            self._last = await anext(self._watch)
        elif messages := await self._topics.since(self._topic, self._cursor, PAGE_MESSAGES):
            self._fetched += messages
            self._cursor = messages[-1].cursor
            self._last = max(self._last, self._cursor)
        elif self._last < 0 and self._cursor <= 0:  # the topic still has no message, and the newer cursor lasts longer
            self._cursor = self._last
        else:
            self._last = self._cursor

    async def _end_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            await watch.aclose()

    def __iter__(self) -> Self:
        if not is_blocking(self._topics):
            raise TypeError("this subscription has an async connection: use async for")
        return self

    def __next__(self) -> Message[T]:
        try:
            return run_blocking(anext(iter(self)))
        except StopAsyncIteration:
            raise StopIteration from None

    async def aclose(self) -> None:
        """End the subscription. It also ends when this object is garbage-collected."""
        self._is_closed = True
        await self._end_watch()

    def close(self) -> None:
        """As :meth:`aclose`, for a blocking connection."""
        self._is_closed = True
        if self._watch is not None:
            self._watch.close()
