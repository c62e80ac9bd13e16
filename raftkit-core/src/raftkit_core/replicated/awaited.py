"""The async form of a blocking connection, for a call that is awaited or has a timeout."""

from collections.abc import AsyncIterator, Iterator
from typing import Any


class AwaitedConnection:
    """Sends calls through the async object behind ``blocking``, which its ``_in_thread()`` yields with its thread."""

    def __init__(self, blocking: Any) -> None:
        self._blocking = blocking

    async def _call(self, name: str, *args: Any, **options: Any) -> Any:
        with self._blocking._in_thread() as (wrapped, thread):
            if thread.is_stopped:  # this fails at once, with the connection's own error
                return getattr(self._blocking, name)(*args, **options)
            return await thread._awaited(getattr(wrapped, name)(*args, **options))

    async def write(self, *args: Any, **options: Any) -> Any:
        return await self._call("write", *args, **options)

    async def read(self, *args: Any, **options: Any) -> Any:
        return await self._call("read", *args, **options)


async def next_result(results: AsyncIterator[Any] | Iterator[Any]) -> Any:
    """``anext`` for the watch of any connection."""
    if isinstance(results, AsyncIterator):
        return await anext(results)
    if hasattr(results, "_awaited_next"):
        return await results._awaited_next()
    for result in results:
        return result
    raise StopAsyncIteration
