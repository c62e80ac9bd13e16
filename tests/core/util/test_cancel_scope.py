"""Blocks of locks and leaderships are cancelled until they end, and never after that."""

import asyncio

import pytest

from raftkit_core.util.cancel_scope import CancelScope

pytestmark = pytest.mark.virtual_time


async def test_an_undone_cancellation_is_repeated() -> None:
    interruption = CancelScope()
    interruption.request()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(1)
    asyncio.current_task().uncancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(1)
    assert interruption.withdraw()


async def test_two_requests_cancel_neither_the_clean_up_nor_what_follows_the_block() -> None:
    interruption = CancelScope()
    for _ in range(2):
        asyncio.get_running_loop().call_soon(interruption.request)
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert interruption.withdraw()
    await asyncio.sleep(1)
    assert asyncio.current_task().cancelling() == 0
