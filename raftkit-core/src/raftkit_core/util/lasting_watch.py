"""An async iterator that can still be used after an error or a cancelled wait. A plain async generator would end
silently after either."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from typing import Any

from raftkit_core.errors import ConfigError
from raftkit_core.util.tasks import as_future, clean_up, until_done


class LastingWatch[T](AsyncGenerator[T]):
    """Yields, one by one, the items of the batches that the endless generator ``batches()`` produces. After an error,
    ``batches`` is called again, and the new generator must continue where the old one stopped.

    A separate task reads the next batch, so that cancelling the consumer does not end the generator. That task is
    cancelled when this object is closed or garbage-collected.
    """

    def __init__(self, batches: Callable[[], AsyncGenerator[Sequence[T]]]) -> None:
        self._resume = batches
        self._batches: AsyncGenerator[Sequence[T]] | None = None
        self._is_closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ready: deque[T] = deque()
        self._reading: asyncio.Future[Sequence[T]] | None = None

    async def asend(self, value: None) -> T:
        while not self._ready:
            if self._is_closed:
                raise StopAsyncIteration
            if self._batches is None:
                self._loop = asyncio.get_running_loop()
            elif self._loop is not asyncio.get_running_loop():
                raise ConfigError("the watch runs in another event loop", hint="read it in the loop where it began")
            if self._reading is None:
                self._batches = self._batches or self._resume()
                self._reading = as_future(anext(self._batches))
                # Retrieve the task's exception, so that asyncio logs no warning about it.
                self._reading.add_done_callback(lambda done: done.cancelled() or done.exception())
            reading = self._reading
            await until_done(reading)
            if self._reading is reading:
                self._reading = None
                if reading.cancelled() or reading.exception() is not None:
                    self._batches = None
                self._ready.extend(reading.result())
        return self._ready.popleft()

    def rest_of_batch(self) -> deque[T]:
        """Remove and return the items that need no waiting."""
        ready, self._ready = self._ready, deque()
        return ready

    async def athrow(self, *error: Any) -> T:
        await self.aclose()
        raise error[0]

    async def aclose(self) -> None:
        reading, self._reading, self._is_closed = self._reading, None, True
        self._ready.clear()
        if reading is not None:
            reading.cancel()
        if self._batches is not None:
            await clean_up(_close_after(reading, self._batches))

    def __del__(self) -> None:
        if self._reading is not None:
            with suppress(RuntimeError):  # the event loop is closed
                self._reading.get_loop().call_soon_threadsafe(self._reading.cancel)


async def _close_after(reading: asyncio.Future[Any] | None, batches: AsyncGenerator[Any]) -> None:
    if reading is not None:
        await until_done(reading)
    await batches.aclose()
