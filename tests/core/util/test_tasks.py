"""Clean-up finishes in a cancel scope, within a bound, and a plain cancellation still ends it at once. A busy wait
would stop virtual time, and so fail these tests."""

import asyncio

import pytest
from cancelling import PlainCanceller, ScopeCanceller

from raftkit_core.testing.virtual_time import run_virtual
from raftkit_core.util.tasks import SCOPE_SECONDS, clean_up, shielded, to_its_end

pytestmark = pytest.mark.virtual_time


def now():
    return asyncio.get_running_loop().time()


async def close(events, seconds):
    try:
        await asyncio.sleep(seconds)
        events.append("closed")
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        events.append("given up")
        raise


async def block(events, *, works, closes):
    try:
        await asyncio.sleep(works)
    finally:
        await clean_up(close(events, closes))


async def seconds_to_end(canceller, work):
    task = canceller.start(work)
    await asyncio.sleep(0.1)
    began = now()
    await canceller.end(task)
    assert task.cancelled()
    return pytest.approx(now() - began)


async def test_the_clean_up_of_a_cancelled_block_finishes(canceller):
    events = []
    assert await seconds_to_end(canceller, block(events, works=60, closes=0.5)) == 0.5
    assert events == ["closed"]


@pytest.mark.parametrize("works", [0, 60])
async def test_a_scope_waits_only_briefly_for_a_clean_up_that_hangs(works):
    events = []
    assert await seconds_to_end(ScopeCanceller(), block(events, works=works, closes=60)) == SCOPE_SECONDS
    assert events == ["given up"]


async def test_a_plain_cancellation_ends_a_clean_up_at_once():
    events = []
    assert await seconds_to_end(PlainCanceller(), block(events, works=0, closes=60)) == 0
    began = now()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2):
            await block(events, works=0, closes=60)
    assert (events, now() - began) == (["given up"] * 2, pytest.approx(2))


async def test_a_timeout_within_a_cancelled_scope_does_not_escape_it():
    async def work():
        async with asyncio.timeout(0.3):
            await block(events, works=60, closes=0.5)

    anyio = pytest.importorskip("anyio")
    events = []
    with anyio.move_on_after(0.1) as scope:
        await work()
    assert (events, scope.cancelled_caught, asyncio.current_task().cancelling()) == (["closed"], True, 0)


async def test_other_code_that_cancels_every_await_counts_as_a_scope():
    async def close_in_steps():
        for _ in range(20):
            await asyncio.sleep(0)
        events.append("closed")

    events = []
    task = asyncio.create_task(clean_up(close_in_steps()))
    await asyncio.sleep(0)
    while task.cancel():  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert (events, task.cancelled()) == (["closed"], True)


def test_the_end_of_the_program_does_not_wait_for_a_clean_up():
    async def main():
        task = asyncio.create_task(block(events, works=0, closes=60))
        await asyncio.sleep(1)
        return task

    events = []
    task = run_virtual(main())
    assert (task.cancelled(), task.get_loop().time()) == (True, 1)


async def test_the_error_of_a_clean_up_is_raised_unless_the_caller_is_cancelled():
    async def fail():
        await asyncio.sleep(0.5)
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        await clean_up(fail())
    assert await seconds_to_end(ScopeCanceller(), clean_up(fail())) == 0.4


async def test_work_that_must_reach_its_end_is_never_cancelled(canceller):
    events = []
    assert await seconds_to_end(canceller, to_its_end(asyncio.create_task(close(events, 60)))) == 59.9
    assert events == ["closed"]


@pytest.mark.parametrize("delay", [0, 1])
async def test_shielded_work_outlives_its_caller_and_its_error_is_not_logged(delay):
    """The test fails if the loop's exception handler is called."""
    work = asyncio.get_running_loop().create_future()
    caller = asyncio.create_task(shielded(work))
    await asyncio.sleep(1)
    caller.cancel()
    if delay:
        await asyncio.sleep(delay)
    work.set_exception(OSError("late"))
    await asyncio.wait([caller])
    assert caller.cancelled()
    assert isinstance(work.exception(), OSError)
