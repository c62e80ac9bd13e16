"""Sets a ``sys.setprofile`` hook safely."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")


def in_new_thread(function: Callable[..., T], *args: Any) -> T:
    """Call ``function`` in a thread of its own, which has an empty stack and its own profiler."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, function, *args).result()


@contextmanager
def profiled(hook: Callable[[FrameType, str, Any], object] | None) -> Iterator[None]:
    """Set ``hook`` as this thread's profiler for the block, and pause the garbage collector meanwhile.

    The hook would take the collector's callbacks and finalizers for calls of the block. And before Python 3.11.3, the
    collector can read freed memory while a hook is set (CPython issue 101975).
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
