"""Starts and awaits tasks in a way that does not depend on the host program's event loop.

raftkit makes each task with ``asyncio.Task(…)``, or with :func:`as_future`. ``create_task`` and ``ensure_future`` would
use the host's task factory, and an eager one runs the task before the caller has stored it or finished its own setup.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any

SCOPE_SECONDS = 1.0
"""How long a clean-up may delay the end of a cancel scope."""


def as_future[T](awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """Like ``asyncio.ensure_future``, but a new task never begins within this call."""
    if asyncio.isfuture(awaitable):
        return awaitable
    return asyncio.Task(awaitable if asyncio.iscoroutine(awaitable) else _awaited(awaitable))


async def _awaited[T](awaitable: Awaitable[T]) -> T:
    return await awaitable


async def until_done(future: asyncio.Future[Any]) -> None:
    """Like ``asyncio.wait([future])``, whose frame refers to the calling task. Once cancelled, that task would keep all
    that its frames refer to, such as a watch, until the next garbage collection."""
    waiter = asyncio.get_running_loop().create_future()

    def wake(_: object) -> None:
        if not waiter.done():
            waiter.set_result(None)

    future.add_done_callback(wake)
    try:
        await waiter
    finally:
        future.remove_done_callback(wake)


async def shielded[T](work: Awaitable[T]) -> T:
    """Await ``work``, which goes on if the caller is cancelled. ``asyncio.shield`` of Python 3.14 would then log its
    error as unhandled, even if its owner handles it."""
    future = as_future(work)
    try:
        if not future.done():
            await until_done(future)
    except asyncio.CancelledError:
        if future.done() and not future.cancelled():
            future.exception()  # the cancellation wins, and asyncio need not log this
        raise
    return future.result()


async def clean_up(work: Awaitable[object], seconds: float = SCOPE_SECONDS) -> None:
    """Await ``work`` in a ``finally``, ``except`` or ``__aexit__`` that may run in a task of the application.

    A single cancellation is passed on to ``work``, as by a plain ``await``. But a cancel scope of anyio cancels every
    ``await``. Then ``work`` gets ``seconds`` before it is cancelled. Either way, it has ended when this returns.
    """
    future = as_future(work)
    try:
        await until_done(future)
    except asyncio.CancelledError:
        limit = asyncio.get_running_loop().call_later(seconds if await _is_cancelled_again() else 0, future.cancel)
        await _wait_despite_cancellations(future)
        limit.cancel()
        raise
    future.result()


async def to_its_end[T](future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None) -> T:
    """As :func:`clean_up`, for work that has its own time limits and that no cancellation may interrupt. If the caller
    is cancelled, call ``on_cancel`` once, and raise CancelledError only when the future is done. ``asyncio.shield``
    would not do: anyio, or a second Ctrl-C, cancels the caller again."""
    try:
        await until_done(future)
    except asyncio.CancelledError:
        on_cancel()
        await _wait_despite_cancellations(future)
        raise
    return future.result()


async def _is_cancelled_again() -> bool:
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        return True
    return False


async def _wait_despite_cancellations(future: asyncio.Future[Any]) -> None:
    """Until a task shields itself, anyio cancels it in each loop iteration. That takes a whole core, and stops virtual
    time."""
    anyio = None
    while not future.done():
        try:
            with nullcontext() if anyio is None else anyio.CancelScope(shield=True):
                await until_done(future)
        except asyncio.CancelledError:
            anyio = sys.modules.get("anyio")
    if not future.cancelled():
        future.exception()  # the cancellation wins, and asyncio need not log this
