"""Returns unused memory to the operating system when a node has become idle.

Python collects cycles only while it allocates, and glibc keeps freed pages. Without this module, a node would keep its
peak memory usage.
"""

import asyncio
import mmap
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftkit_core.util.collector import COLLECTOR

INTERVAL_SECONDS = 10.0
QUIET_CPU_SECONDS = 0.5
"""The process counts as idle if it has used less than this much CPU time in the last ``INTERVAL_SECONDS``."""
WORK_CPU_SECONDS = 5.0
"""CPU seconds that the process must use before memory is released again, unless its memory has grown."""
GROWTH_BYTES = 32 * 1024 * 1024
"""If memory usage has grown by this much, memory is released even after little CPU work. Large responses that a client
does not read can cause such growth."""
TRIES_MAX = 9
"""Maximum attempts to release memory after it has grown, one per idle interval. After that, the current usage counts as
normal.

The node drops unread responses only after a timeout. The attempts must go on for longer than that, so that the memory
of those responses is released too.
"""
COLLECTED_BLOCKS_MAX = 1_000_000
"""Skip the garbage collection above this many allocated blocks, because it could delay heartbeats."""


async def release() -> None:
    """Collect garbage, and return free memory pages to the operating system."""
    if sys.getallocatedblocks() <= COLLECTED_BLOCKS_MAX:
        COLLECTOR.sweep()  # connections that were open during a slow collection are frozen
    if sys.platform == "linux":
        await asyncio.to_thread(_trim)


def _trim() -> None:
    with suppress(ImportError, OSError, AttributeError):  # a Python without ctypes, or another C library
        import ctypes

        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def resident_bytes() -> int:
    """The memory that this process occupies; 0 if it is unknown."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.readline().split()[1]) * mmap.PAGESIZE
    except OSError, ValueError, IndexError:
        return 0


async def when_quiet(
    do: Callable[[], Awaitable[None]],
    cpu_seconds: Callable[[], float] = time.process_time,
    memory_bytes: Callable[[], int] = resident_bytes,
) -> None:
    """Call ``do`` whenever the process is idle and has done some work or grown in memory. Runs until cancelled."""
    done_at = cpu_seconds()
    settled_bytes = memory_bytes()
    tries = 0
    while True:
        before = cpu_seconds()
        await asyncio.sleep(INTERVAL_SECONDS)
        now = cpu_seconds()
        if now - before >= QUIET_CPU_SECONDS:
            continue
        if now - done_at >= WORK_CPU_SECONDS or memory_bytes() - settled_bytes >= GROWTH_BYTES:
            done_at = now
            await do()
        tries += 1
        if tries >= TRIES_MAX or memory_bytes() - settled_bytes < GROWTH_BYTES:
            tries = 0
            settled_bytes = memory_bytes()
