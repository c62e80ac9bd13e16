"""Sets a ``sys.setprofile`` hook safely."""

import gc
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from types import FrameType, FunctionType
from typing import Any

from raftkit_core.util.loop_thread import LastingExecutor


def in_new_thread[T](function: Callable[..., T], *args: Any) -> T:
    """Call ``function`` in a thread of its own, which has an empty stack and its own profiler."""
    with LastingExecutor(1) as thread:
        return thread.submit(copy_context().run, function, *args).result()


def beside_profilers[T](function: Callable[..., T], *args: Any) -> T:
    """Call ``function``, which uses :func:`profiled`. If a profiler runs that could not be put back afterwards, as any
    that is written in C, call it in a new thread."""
    # yappi's hook is invisible to sys.getprofile(), but it also sets one for new threads.
    if isinstance(sys.getprofile(), FunctionType | None) and threading.getprofile() is None:
        return function(*args)
    return in_new_thread(function, *args)


@contextmanager
def profiled(hook: Callable[[FrameType, str, Any], object] | None) -> Iterator[None]:
    """Set ``hook`` as this thread's profiler for the block, and pause the garbage collector meanwhile.

    The hook would take the collector's callbacks and finalizers for calls of the block.
    """
    before = sys.getprofile()
    pauses = hook is not None and gc.isenabled()
    if pauses:
        gc.disable()
    sys.setprofile(hook)
    try:
        yield
    finally:
        sys.setprofile(before)
        if pauses:
            gc.enable()
