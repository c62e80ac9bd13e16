"""Steps of long work share the time budget of each event loop iteration."""

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from raftkit_core.util.checkpoint import checkpoint

pytestmark = pytest.mark.virtual_time


async def steps_per_turn(callers: int, steps: int, share: float) -> list[int]:
    """The number of steps in each loop iteration that had any."""
    turn, made, is_over = 0, Counter[int](), False

    async def work() -> None:
        for _ in range(steps):
            await checkpoint(share)
            made[turn] += 1

    def count() -> None:
        nonlocal turn
        turn += 1
        if not is_over:
            asyncio.get_running_loop().call_soon(count)

    count()
    await asyncio.gather(*(work() for _ in range(callers)))
    is_over = True
    return list(made.values())


@pytest.mark.parametrize(("callers", "share", "most"), [(1, 1.0, 1), (100, 1.0, 1), (100, 0.25, 4)])
async def test_a_loop_iteration_runs_as_many_steps_as_fit_its_budget(callers: int, share: float, most: int) -> None:
    made = await steps_per_turn(callers, 5, share)
    assert sum(made) == 5 * callers
    assert max(made) <= 2 * most, "those that waited, and one that came"


async def test_a_cancelled_caller_does_not_hold_up_the_others() -> None:
    first, given_up, last = (asyncio.create_task(checkpoint()) for _ in range(3))
    await first
    given_up.cancel()
    await asyncio.wait_for(last, 1)
    assert given_up.cancelled()


async def test_sequential_steps_do_not_wait_behind_another_long_queue() -> None:
    crowd = [asyncio.create_task(checkpoint(line="crowd")) for _ in range(100)]
    await crowd[0]
    for _ in range(10):
        await checkpoint()
    assert 10 <= sum(step.done() for step in crowd) < 50
    await asyncio.gather(*crowd)


async def test_a_step_that_cannot_be_split_is_followed_by_a_rest() -> None:
    loop = asyncio.get_running_loop()
    began: list[float] = []

    async def step(share: float) -> None:
        await checkpoint(share)
        began.append(loop.time())
        loop.jump(0.2)

    await asyncio.gather(step(8), step(1), step(1))
    assert [later - earlier for earlier, later in pairwise(began)] == pytest.approx([0.3, 0.2])


async def test_small_steps_get_a_whole_share_between_two_large_ones_of_another_queue() -> None:
    order = []

    async def step(name, share):
        await checkpoint(share, line=name)
        order.append(name)

    await asyncio.gather(*(step("Q", 1) for _ in range(4)), *(step("w", 1 / 4) for _ in range(8)))
    assert "".join(order) == "QQwwwwQwwwwQ"
