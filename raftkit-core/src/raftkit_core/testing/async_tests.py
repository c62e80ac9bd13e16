"""Runs each ``async def`` test in a fresh event loop, and fails it if it leaks a task or an unhandled error."""

import asyncio
import gc
from collections.abc import Awaitable, Callable, Iterator
from functools import wraps
from typing import Any, TypeAlias

LoopFactory: TypeAlias = Callable[[], asyncio.AbstractEventLoop]
GRACE_TURNS = 20
"""Event loop iterations that any other task may take to end before it counts as leaked."""
CANCEL_SECONDS = 15.0
"""The time for a task that the test has cancelled as its last step. A worker needs a write to withdraw."""


class LeftBehind(AssertionError):
    """The test passed, but a task still runs, or an exception was never handled."""


def in_a_loop(
    test: Callable[..., Awaitable[Any]], *, virtual: bool = False, new_loop: LoopFactory = asyncio.new_event_loop
) -> Callable[..., None]:
    """Wrap ``test`` in a plain function that runs it on ``new_loop``, or in virtual time if ``virtual`` is set.

    Raises: any error of the test; LeftBehind if it passes but leaks a task or an unhandled error.
    """

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        unhandled: list[dict[str, Any]] = []
        with asyncio.Runner(loop_factory=_virtual_time() if virtual else new_loop) as runner:
            runner.get_loop().set_exception_handler(lambda _loop, context: unhandled.append(context))
            leaked = runner.run(_run_and_find_leaks(test(*args, **kwargs)))
            del leaked[50:]
            # A failed task reports its unhandled exception only when it is garbage-collected, so collect now.
            gc.collect(1)
            problems = [f"leaked task: {text}" for text in leaked]
            problems += [f"unhandled in the loop: {_describe(context)}" for context in unhandled[:20]]
        if problems:
            advice = ["end each task before the test returns: await it, or call task.cancel()"] if leaked else []
            raise LeftBehind("\n".join(problems + advice))

    return run


def _virtual_time() -> LoopFactory:
    from raftkit_core.testing.virtual_time import VirtualTimeLoop

    return VirtualTimeLoop


async def _run_and_find_leaks(test: Awaitable[Any]) -> list[str]:
    await test
    if cancelled := [task for task in _others() if task.cancelling()]:
        await asyncio.wait(cancelled, timeout=CANCEL_SECONDS)
    for _ in range(GRACE_TURNS):
        if not any(_others()):
            return []
        await asyncio.sleep(0)
    return [repr(task) for task in _others()]


def _others() -> Iterator[asyncio.Task[Any]]:
    return (task for task in asyncio.all_tasks() if task is not asyncio.current_task())


def _describe(context: dict[str, Any]) -> str:
    details = {key: value for key, value in context.items() if key != "message"}
    return f"{context.get('message')} {details}"
