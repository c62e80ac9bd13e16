"""A watch that goes on after a timeout. A plain generator ends silently once a wait for its next item is cancelled."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


class LastingWatch(AsyncGenerator[T, None]):
    """The items of ``batches``. A task reads the next batch; it ends when this object is closed or dropped."""

    def __init__(self, batches: AsyncGenerator[Sequence[T], None]) -> None:
        self._batches = batches
        self._ready: deque[T] = deque()
        self._reading: asyncio.Future[Sequence[T]] | None = None

    async def asend(self, value: None) -> T:
        while not self._ready:
            if self._reading is None:
                self._reading = asyncio.ensure_future(anext(self._batches))
                self._reading.add_done_callback(lambda done: done.cancelled() or done.exception())  # mark it as seen
            reading = self._reading
            await asyncio.wait([reading])
            if self._reading is reading:
                self._reading = None
                self._ready.extend(reading.result())
        return self._ready.popleft()

    async def athrow(self, *error: Any) -> T:
        await self.aclose()
        raise error[0]

    async def aclose(self) -> None:
        reading, self._reading = self._reading, None
        self._ready.clear()
        if reading is not None:
            reading.cancel()
            await asyncio.wait([reading])
        await self._batches.aclose()

    def __del__(self) -> None:
        if self._reading is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._reading.get_loop().call_soon_threadsafe(self._reading.cancel)
