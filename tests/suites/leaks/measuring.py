"""Counts what a process holds, and finds what grows with the number of cycles."""

import asyncio
import functools
import gc
import heapq
import itertools
import sys
import threading
import tracemalloc
from collections import Counter
from pathlib import Path

import psutil
from worlds import WAIT_SECONDS

ATTEMPTS = ((4, 4, 10), (4, 4, 10), (4, 40, 80))
"""The number of cycles before each sample.

Periodic work that is under way during a sample adds up to about 30 objects of a kind. Short rounds can take that for
growth, even twice in a row. The last attempt is too long for it.
"""
LEAST_BYTES = 256
"""A line of code may keep less for each cycle, because tables grow in steps, and numbers get longer."""
LEAST_COUNT = 0.45
"""Some cycles take a path only every second time."""
OWN_FILES = {Path(__file__).name, "tracemalloc.py"}
CACHED_FUNCTION = type(functools.cache(len))


async def leaks_of(world, cycle):
    """Return by how much each quantity that leaks has grown in one cycle."""
    numbers = itertools.count()
    found = await findings_of(world, cycle, ATTEMPTS[0], numbers)
    world.pause_seconds *= 6  # some things only end with a timeout
    for rounds in ATTEMPTS[1:]:
        again = await findings_of(world, cycle, rounds, numbers) if found else {}
        found = {name: amount for name, amount in again.items() if name in found}
    return found


async def findings_of(world, cycle, rounds, numbers):
    samples = []
    gc.disable()
    tracemalloc.start()
    try:
        for count in rounds:
            for number in itertools.islice(numbers, count):
                await cycle.run(world, number)
            settled = await world.settled()
            settled["timers"] = sum([await live_timers(loop) for loop in running_loops()])
            garbage_bytes = collect_garbage()
            samples.append(held_by_the_process(settled))
    finally:
        tracemalloc.stop()
        gc.enable()
    found = growth_in(rounds, *samples)
    if garbage_bytes / rounds[-1] > cycle.most_garbage_bytes:
        found["bytes that only the garbage collector frees"] = garbage_bytes / rounds[-1]
    return found


def growth_in(rounds, first, second, third):
    found = {}
    for name in third:
        early, late = (second[name] - first[name]) / rounds[1], (third[name] - second[name]) / rounds[2]
        if min(early, late) >= (LEAST_BYTES if "bytes" in name else LEAST_COUNT) and late > early / 2:
            found[name] = late
    return found


def running_loops():
    """A blocking client or node has a loop of its own."""
    return [each for each in gc.get_objects() if issubclass(type(each), asyncio.BaseEventLoop) and each.is_running()]


async def live_timers(loop):
    """Count them, and drop the cancelled ones. asyncio keeps up to a hundred of those, each with its context."""

    async def count():
        loop._scheduled[:] = [timer for timer in loop._scheduled if not timer.cancelled()]
        loop._timer_cancelled_count = 0
        heapq.heapify(loop._scheduled)
        return len(loop._scheduled)

    if loop is asyncio.get_running_loop():
        return await count()
    return asyncio.run_coroutine_threadsafe(count(), loop).result(WAIT_SECONDS)  # no other task may run meanwhile


def collect_garbage():
    """Empty Python's own bounded stores, and return the bytes that were in cycles of references."""
    for function in cached_functions():
        function.cache_clear()
    sys._clear_type_cache()  # it keeps the names that C code has looked up
    before = tracemalloc.get_traced_memory()[0]
    gc.collect()
    return before - tracemalloc.get_traced_memory()[0]


def cached_functions():
    return [each for each in gc.get_objects() if type(each) is CACHED_FUNCTION]


def held_by_the_process(held):
    """Add to the counts ``held``, and return them."""
    for line in tracemalloc.take_snapshot().statistics("lineno"):
        path = Path(line.traceback[0].filename)
        if path.name not in OWN_FILES:
            held[f"bytes from {path.parent.name}/{path.name}:{line.traceback[0].lineno}"] += line.size
    for kind, count in Counter(map(type, gc.get_objects())).items():
        held[f"objects of {kind.__qualname__}"] += count * (kind is not Counter)
    held["tasks"] = len(asyncio.all_tasks())
    held["threads"] = threading.active_count()
    held["descriptors"] = psutil.Process().num_fds()
    return held
