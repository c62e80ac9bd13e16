"""A cancel scope: cancels a task while it is inside a block, and tells that cancellation apart from others."""

import asyncio

INSIST_SECONDS = 0.05
"""Interval at which a cancelled block is cancelled again if it has undone the cancellation."""


class CancelScope:
    """Lets other code cancel the task that created this object, until the task calls :meth:`withdraw` at the end of its
    block. As in ``asyncio.timeout``, this cancellation is told apart from cancellations by other code."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        task = asyncio.current_task(loop)
        assert task is not None, "a coroutine runs in a task"
        self._task = task
        self._cancelled_before = task.cancelling()
        self._soon: asyncio.Handle | None = None
        self._is_requested = False
        self._is_ours = False

    def request(self) -> None:
        """Cancel the task at its next ``await`` in the block."""
        if asyncio.current_task() is not self._task:
            self._cancel()
        elif self._soon is None:
            # Cancel from a callback, so that a block which ends without another await is never cancelled.
            self._soon = asyncio.get_running_loop().call_soon(self._cancel)

    def _cancel(self) -> None:
        """Cancel the task, and keep checking that it stays cancelled.

        Code in the block may undo the cancellation with ``uncancel``. aiohttp does so if its own timeout is due at the
        same moment, for example after the process was paused. The task is then cancelled again. Otherwise a block that
        retries would continue without the lock or leadership that it has lost.
        """
        if self._soon is not None:
            self._soon.cancel()
        if not self._is_requested or self._task.cancelling() <= self._cancelled_before:
            self._is_requested = True
            self._task.cancel()
        if not self._task.done():
            self._soon = asyncio.get_running_loop().call_later(INSIST_SECONDS, self._cancel)

    def withdraw(self) -> bool:
        """End the scope and undo its cancellation. Call it at the end of the block, however the block ends. Returns
        True if this scope cancelled the task and no other code did."""
        if self._soon is not None:
            self._soon.cancel()
        if self._is_requested:
            self._is_requested = False
            self._is_ours = self._task.uncancel() <= self._cancelled_before
        return self._is_ours
