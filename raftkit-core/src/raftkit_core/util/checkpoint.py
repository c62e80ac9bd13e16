"""Shares the event loop: work that grows with what is stored or asked for runs in steps.

Callers of :func:`checkpoint` go on in the order of their calls, as many in each turn of the loop as fit. So all their
steps together leave time for heartbeats, however many callers there are. Work that comes in crowds, such as watches,
waits in a line of its own, and lines alternate: a write or a new connection does not wait for the whole crowd.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from weakref import WeakKeyDictionary


class _Turns:
    """The steps of one event loop, first come first served in each line."""

    def __init__(self) -> None:
        self._left = 1.0
        """What is left of this turn."""
        self._waiting: dict[str, deque[tuple[float, asyncio.Future[None]]]] = {}
        """The lines that are not empty; the first is served next."""
        self._are_called = False
        """Whether some that waited go on in this turn: nobody may overtake them."""
        self._is_due = False

    async def take(self, share: float, line: str) -> None:
        loop = asyncio.get_running_loop()
        if self._waiting or self._are_called or self._left <= 0:
            turn = loop.create_future()
            self._waiting.setdefault(line, deque()).append((share, turn))
            self._schedule(loop)
            await turn
            return
        self._left -= share
        self._schedule(loop)

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        if not self._is_due:
            self._is_due = True
            loop.call_soon(self._next, loop)

    def _next(self, loop: asyncio.AbstractEventLoop) -> None:
        """A turn of the loop begins: let those go on for whom it has time."""
        self._is_due = False
        self._left = 1.0
        self._are_called = False
        while self._waiting and self._left > 0:
            line = next(iter(self._waiting))
            steps = self._waiting.pop(line)
            share, turn = steps.popleft()
            if steps:
                self._waiting[line] = steps
            if not turn.done():  # else its caller was cancelled
                self._left -= share
                turn.set_result(None)
                self._are_called = True
        if self._left < 1.0:
            self._schedule(loop)


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, _Turns] = WeakKeyDictionary()


async def checkpoint(share: float = 1.0, *, line: str = "") -> None:
    """Wait until the event loop has time for another step of long work. ``share``: what the step takes of a turn, in
    which about a millisecond is for such work. ``line``: the name of the line to wait in."""
    loop = asyncio.get_running_loop()
    turns = _turns.get(loop)
    if turns is None:
        turns = _turns[loop] = _Turns()
    await turns.take(share, line)


async def with_checkpoints(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    """Make each of ``parts`` in a turn of its own. Empty ones are left out."""
    for part in parts:
        if part:
            yield part
        await checkpoint()


__all__ = ["checkpoint", "with_checkpoints"]
