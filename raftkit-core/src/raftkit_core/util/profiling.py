"""Sets a ``sys.setprofile`` hook safely."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

_COLLECTOR_MAY_CRASH = sys.version_info < (3, 11, 3)
"""Whether the garbage collector can read freed memory while a hook is set (CPython issue 101975)."""


@contextmanager
def profiled(hook: Callable[[FrameType, str, Any], object] | None) -> Iterator[None]:
    """Set ``hook`` as this thread's profiler for the block. On Pythons where that is unsafe, such as Debian 12's, the
    garbage collector is paused meanwhile."""
    before = sys.getprofile()
    pauses = hook is not None and _COLLECTOR_MAY_CRASH and gc.isenabled()
    if pauses:
        gc.disable()
    sys.setprofile(hook)
    try:
        yield
    finally:
        sys.setprofile(before)
        if pauses:
            gc.enable()
