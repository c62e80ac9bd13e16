"""A future for work in another thread, on which the event loop may also block for a moment."""

import asyncio
import threading
from contextlib import suppress
from typing import Any


class ThreadFuture[T](asyncio.Future[T]):
    """Created in the event loop's thread. Another thread calls :meth:`finish`, and again only if that raises."""

    def __init__(self) -> None:
        super().__init__()
        self._outcome: tuple[Any, Exception | None] | None = None
        self._is_blocking = False
        self._unfinished = threading.Lock()
        self._unfinished.acquire()

    def finish(self, result: T | None, error: Exception | None) -> None:
        # This sets the outcome and then reads the flag, and `block` does the reverse. So at least one of them settles.
        self._outcome = result, error
        is_blocking = self._is_blocking
        if self._unfinished.locked():
            self._unfinished.release()
        if not is_blocking:
            with suppress(RuntimeError):  # the event loop is closed, so nobody waits
                self.get_loop().call_soon_threadsafe(self._settle)

    def block(self, seconds: float) -> None:
        """Block the event loop until the future is done, but for at most ``seconds``."""
        self._is_blocking = True
        try:
            self._unfinished.acquire(timeout=seconds)
        finally:
            self._is_blocking = False
            self._settle()

    def _settle(self) -> None:
        if self._outcome is None or self.done():
            return
        result, error = self._outcome
        if error is None:
            self.set_result(result)
        else:
            self.set_exception(error)
