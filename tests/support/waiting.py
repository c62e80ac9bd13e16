"""Waiting for a condition: ``until`` blocks, and ``eventually`` is awaited."""

import asyncio
import inspect
import time
from contextlib import suppress

PATIENCE_SECONDS = 120


def until(look, what="a condition", seconds=PATIENCE_SECONDS, *, ignoring=()):
    """Return the first true result of ``look()``. The exceptions ``ignoring`` count as a false one."""
    deadline = time.monotonic() + seconds
    while True:
        with suppress(ignoring):
            if found := look():
                return found
        assert time.monotonic() < deadline, f"waited {seconds} s in vain: {what}"
        time.sleep(0.1)


async def eventually(look, seconds=PATIENCE_SECONDS, *, ignoring=()):
    """As ``until``, but ``look`` may return an awaitable. Raises: TimeoutError."""
    async with asyncio.timeout(seconds):
        while True:
            with suppress(ignoring):
                found = look()
                if inspect.isawaitable(found):
                    found = await found
                if found:
                    return found
            await asyncio.sleep(0.05)
