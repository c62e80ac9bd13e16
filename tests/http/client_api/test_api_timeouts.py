"""One timer ends each request at its own deadline."""

import asyncio

import pytest

from raftkit_http.api.timeouts import Timeouts

pytestmark = pytest.mark.virtual_time


async def run(timeouts: Timeouts, limit: float, takes: float) -> tuple[str, float]:
    now = asyncio.get_running_loop().time
    began, outcome = now(), "done"
    try:
        with timeouts.at(began + limit, asyncio.get_running_loop()):
            await asyncio.sleep(takes)
    except TimeoutError:
        outcome = "late"
    ended = round(now() - began, 3)
    await asyncio.sleep(20)  # the deadline must not cancel the task after its block has ended
    return outcome, ended


async def test_each_block_has_its_own_deadline() -> None:
    timeouts = Timeouts()
    ends = await asyncio.gather(run(timeouts, 5, 9), run(timeouts, 2, 1), run(timeouts, 3, 9), run(timeouts, 8, 7))
    assert ends == [("late", 5), ("done", 1), ("late", 3), ("done", 7)]


async def test_a_cancellation_is_not_reported_as_a_timeout() -> None:
    task = asyncio.create_task(run(Timeouts(), 5, 9))
    await asyncio.sleep(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
