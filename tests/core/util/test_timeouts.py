"""Time limits for calls into plugins."""

import asyncio
from contextlib import suppress

import pytest

from raftkit_core.util.timeouts import within

pytestmark = pytest.mark.virtual_time


async def test_an_error_at_the_moment_of_cancellation_causes_no_warning() -> None:
    """The cancelled caller never retrieves the error, so asyncio would log a warning when the future is collected."""
    answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    caller = asyncio.ensure_future(within(answer, 1.0, "a call"))
    await asyncio.sleep(0)
    answer.set_exception(ValueError("too late"))
    await asyncio.sleep(0)  # the caller is about to be woken up
    caller.cancel()
    with suppress(asyncio.CancelledError):
        await caller
    assert caller.cancelled()
    del answer  # collect the future now; the harness fails the test if asyncio reports an unretrieved error
