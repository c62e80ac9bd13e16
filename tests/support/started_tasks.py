"""Counts tasks, however they are made."""

import asyncio
from contextlib import contextmanager

import pytest


@contextmanager
def started_tasks(prefixes=""):
    """Give a list that gets the name of the coroutine of each task that is made within the block, if that
    name has one of the ``prefixes``."""
    loop, task, names = asyncio.get_running_loop(), asyncio.Task, []

    class Counted(task):
        def __init__(self, coroutine, **options):
            is_here = asyncio.get_running_loop() is loop
            if is_here and (name := getattr(coroutine, "__qualname__", repr(coroutine))).startswith(prefixes):
                names.append(name)
            super().__init__(coroutine, **options)

    loop.set_task_factory(lambda loop, coroutine, **options: Counted(coroutine, loop=loop, **options))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(asyncio, "Task", Counted)
            yield names
    finally:
        loop.set_task_factory(None)
