"""A watch ends when its reader lets go of it."""

import asyncio
import gc

import pytest

from raftkit_core.util.lasting_watch import LastingWatch

pytestmark = pytest.mark.virtual_time


async def test_the_watch_of_a_cancelled_task_ends_without_a_garbage_collection(request):
    ended = asyncio.Event()

    async def batches():
        try:
            yield await asyncio.get_running_loop().create_future()
        finally:
            ended.set()

    async def follow():
        async for _ in LastingWatch(batches):
            pass

    gc.disable()
    request.addfinalizer(gc.enable)
    task = asyncio.create_task(follow())
    await asyncio.sleep(1)
    task.cancel()
    del task
    await asyncio.sleep(1)
    assert ended.is_set()
