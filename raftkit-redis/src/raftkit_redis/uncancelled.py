"""Protects work from cancellation of its caller, because commands sent to Redis take effect anyway."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from raftkit_core.errors import RaftError


async def uncancelled[T](work: Coroutine[Any, Any, T]) -> T:
    """Run ``work`` in its own task. A cancelled caller stops waiting at once, but the work continues."""
    task = asyncio.Task(work)
    task.add_done_callback(_retrieve_error)
    await asyncio.wait([task])  # asyncio.shield of Python 3.14 would log an error that the caller has missed
    return task.result()


def _retrieve_error(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and isinstance(task.exception(), RaftError):
        return  # the caller has received the error, or the handle has stored it as its failure
