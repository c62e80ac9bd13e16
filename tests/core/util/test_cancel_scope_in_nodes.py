"""A ``CancelScope`` cancels one block of the current task and nothing else."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from raftkit_core.util.cancel_scope import CancelScope

pytestmark = pytest.mark.virtual_time


def cancelling() -> int:
    task = asyncio.current_task()
    assert task is not None
    return task.cancelling()


async def in_a_task(work: Coroutine[Any, Any, Any]) -> Any:
    """Run ``work`` in a task. Return its result, or "cancelled" if it was cancelled."""
    task = asyncio.ensure_future(work)
    await asyncio.wait([task])
    return "cancelled" if task.cancelled() else task.result()


async def test_the_block_is_cancelled_and_the_task_goes_on() -> None:
    async def work() -> Any:
        interruption = CancelScope()
        asyncio.get_running_loop().call_later(1, interruption.request)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(10)
        assert (interruption.withdraw(), interruption.withdraw()) == (True, True)
        await asyncio.sleep(1)
        return cancelling()

    assert await in_a_task(work()) == 0


async def test_a_task_that_cancels_its_own_scope_is_cancelled_inside_the_block_only() -> None:
    async def work(*, waits: bool) -> Any:
        interruption = CancelScope()
        interruption.request()
        if waits:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(10)
        assert interruption.withdraw() is waits
        await asyncio.sleep(1)
        return cancelling()

    assert [await in_a_task(work(waits=waits)) for waits in (True, False)] == [0, 0]


async def test_a_cancellation_from_before_the_block_is_not_counted() -> None:
    async def work() -> Any:
        me = asyncio.current_task()
        assert me is not None
        me.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(10)
        interruption = CancelScope()
        asyncio.get_running_loop().call_later(1, interruption.request)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(10)
        return interruption.withdraw(), cancelling()

    assert await in_a_task(work()) == (True, 1)


async def test_an_outside_cancellation_is_not_claimed_by_the_scope() -> None:
    async def work() -> Any:
        me = asyncio.current_task()
        assert me is not None
        interruption = CancelScope()
        asyncio.get_running_loop().call_later(1, interruption.request)
        asyncio.get_running_loop().call_later(1, me.cancel)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(10)
        return interruption.withdraw(), cancelling()

    assert await in_a_task(work()) == (False, 1)
