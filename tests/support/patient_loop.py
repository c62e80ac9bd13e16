"""An event loop for tests in real time whose clock mostly ignores load from other processes.

A process that gets no CPU for half a second finds all its timers due at once, while the messages that should have come
first are still in its sockets: followers miss a live leader, and short deadlines fail healthy calls. So this loop's
clock advances by the time it *waits*, up to the intended timeout, and only a little for anything else in an iteration.
It shows less time than has really passed, never more. The nodes' clock follows it.
"""

import asyncio
import selectors
import time
from collections.abc import Mapping
from typing import Any

from raftkit_core.clock import SystemClock

TURN_SECONDS_MAX = 0.01
"""At most this many seconds are counted for the time between two waits, and for overshooting a wait."""

_system = SystemClock.monotonic


class PatientLoop(asyncio.SelectorEventLoop):
    current: PatientLoop | None = None
    """Only one such loop runs at a time, so that its nodes' threads can use the same clock."""

    def __init__(self) -> None:
        self._counted = self._seen = time.monotonic()
        super().__init__(_PatientSelector(self))
        type(self).current = self

    def time(self) -> float:
        return self._counted + min(time.monotonic() - self._seen, TURN_SECONDS_MAX)

    def has_waited(self, began: float, timeout: float | None) -> None:
        """Advance the clock after a wait of at most ``timeout`` that began at loop time ``began``."""
        now = time.monotonic()
        waited = now - self._seen
        self._counted = began + (waited if timeout is None else min(waited, max(timeout, 0) + TURN_SECONDS_MAX))
        self._seen = now

    def begins_to_wait(self) -> float:
        self._counted = PatientLoop.time(self)  # the conformance kit may add to ``self.time``
        self._seen = time.monotonic()
        return self._counted

    def close(self) -> None:
        super().close()
        if type(self).current is self:
            type(self).current = None


class _PatientSelector(selectors.BaseSelector):
    def __init__(self, loop: PatientLoop) -> None:
        self._loop = loop
        self._inner = selectors.DefaultSelector()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        began = self._loop.begins_to_wait()
        try:
            return self._inner.select(timeout)
        finally:
            self._loop.has_waited(began, timeout)

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._inner.unregister(fileobj)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.modify(fileobj, events, data)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._inner.get_map()

    def get_key(self, fileobj: Any) -> selectors.SelectorKey:
        return self._inner.get_key(fileobj)

    def close(self) -> None:
        self._inner.close()


def install() -> None:
    """Give ``asyncio.run`` such a loop too, unless one exists already; loops in other threads then use the system's
    clock."""
    plain = asyncio.events.new_event_loop
    asyncio.events.new_event_loop = lambda: PatientLoop() if PatientLoop.current is None else plain()


def monotonic() -> float:
    """The time that :class:`SystemClock` returns while tests run."""
    loop = PatientLoop.current
    return _system() if loop is None else loop.time()
