"""Starts and awaits tasks in a way that does not depend on the host program's event loop.

raftkit makes each task with ``asyncio.Task(…)``, or with :func:`as_future`. ``create_task`` and ``ensure_future`` would
use the host's task factory, and an eager one runs the task before the caller has stored it or finished its own setup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


def as_future(awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """Like ``asyncio.ensure_future``, but a new task never begins within this call."""
    if asyncio.isfuture(awaitable):
        return awaitable
    return asyncio.Task(awaitable if asyncio.iscoroutine(awaitable) else _awaited(awaitable))


async def _awaited(awaitable: Awaitable[T]) -> T:
    return await awaitable


async def to_its_end(future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None) -> T:
    """Await ``future``. If the caller is cancelled, call ``on_cancel`` once, and raise CancelledError only when the
    future is done. ``asyncio.shield`` would not do: anyio, or a second Ctrl-C, cancels the caller again."""
    try:
        await asyncio.wait([future])
    except asyncio.CancelledError:
        on_cancel()
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if not future.cancelled():
            future.exception()  # the cancellation wins, and asyncio need not log this
        raise
    return future.result()
