"""Lists the places at which a simulated process needs a resource, and refuses it at one of them."""

import asyncio
import errno
import inspect
import os
import queue
import sys
import threading
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from typing import NamedTuple

import aiosqlite.core

from raftkit_core.storage.segments import log_storage
from raftkit_core.testing.virtual_time import OWNER
from raftkit_core.util.shortage import NoThread

BUFFER_CALLS = {
    *("encode", "encode_into", "decode", "convert", "to_builtins", "validate_python", "a2b_base64", "b2a_base64"),
    *("read", "pread", "readall", "execute", "executemany", "executescript", "fetchone", "fetchmany", "fetchall"),
    *("copy", "extend", "update", "fromkeys", "join", "sorted", "tobytes"),
}
"""Functions in C whose need of memory grows with their input."""
FILE_CALLS = {"open", "dup", "listdir", "scandir"}
THREAD_CALLS = {"start_new_thread", "start_joinable_thread"}
RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
ALLOCATE_NOTHING = {"PeerService.uncork", "RaftCore.uncork", "_wake"}
"""These only count or pass a result on. Nobody could guard their call, and it needs no memory."""

ERRORS = {
    "buffer": MemoryError,
    "object": MemoryError,
    "file": lambda: OSError(errno.EMFILE, os.strerror(errno.EMFILE)),
    "thread": lambda: RuntimeError("can't start new thread"),
    "pool": NoThread,
}
"""``object`` stands for a small allocation, which fails when one of raftkit's functions calls another."""
FRAMES = {"buffer": 6, "object": 1, "file": 4, "thread": 4, "pool": 4}
"""How many of raftkit's frames tell two places apart. The same decoder has many callers, each with its own handler."""


class Place(NamedTuple):
    kind: str
    stack: str

    def __str__(self):
        return f"{self.kind} {self.stack}"


def is_ours(frame):
    path = frame.f_code.co_filename
    return "/src/raftkit_" in path and "/testing/" not in path


def stack_of(frame, length):
    frames = islice(((each.f_code, line) for each, line in walk_stack(frame) if is_ours(each)), length)
    return " < ".join(f"{Path(code.co_filename).stem}.{code.co_name}:{line}" for code, line in frames)


class Shortage:
    """While it ``is_armed``, this watches the callbacks of the process ``victim`` and the threads that work for them.

    Without a ``target`` it fills ``places``, each with the number of the callback that first reaches it. A run is
    deterministic, so a later one needs the slow profiler only from that ``callback`` on. It patches the process for
    good.
    """

    def __init__(self, victim, target=None, callback=0):
        self.is_armed = False
        self.places = {}
        self.struck_in = None
        """The stack, once the resource has been refused."""
        self.target = target
        self._callbacks = 0
        run = asyncio.Handle._run

        def watch(handle):
            if self.is_armed and not self.struck_in and handle._context.get(OWNER) == victim:
                self._callbacks += 1
                if self._callbacks >= callback:
                    _set_profiler(self._on_event)
            try:
                run(handle)
            finally:
                _set_profiler(None)

        asyncio.Handle._run = watch
        log_storage.SimpleQueue = aiosqlite.core.SimpleQueue = LockstepQueue

    def _on_event(self, frame, event, function):
        kind = _kind_of(frame, event, function)
        del function  # a traceback would keep its cursor open
        if kind is None or self.struck_in or (self.target and kind != self.target.kind):
            return
        place = Place(kind, stack_of(frame, FRAMES[kind]))
        if place == self.target:
            self.struck_in = stack_of(frame, 14)
            raise ERRORS[kind]()
        if place.stack:
            self.places.setdefault(place, self._callbacks)


def _kind_of(frame, event, function):
    if event == "c_call":
        name = function.__name__
        if name in BUFFER_CALLS:
            return "buffer" if is_ours(frame) and not isinstance(function.__self__, str) else None
        return "file" if name in FILE_CALLS else "thread" if name in THREAD_CALLS else None
    if event != "call":
        return None
    if frame.f_code.co_name == "run_in_executor":
        return "pool"
    is_call = is_ours(frame) and frame.f_back and is_ours(frame.f_back) and not frame.f_code.co_flags & RESUMABLE
    return "object" if is_call and frame.f_code.co_qualname not in ALLOCATE_NOTHING else None


def _set_profiler(profiler):
    threading.setprofile(profiler)
    sys.setprofile(profiler)


class LockstepQueue:
    """The queue of a storage's thread. ``put`` returns when the job is done, so that virtual time cannot run ahead."""

    def __init__(self):
        self._jobs = queue.SimpleQueue()
        self._is_idle = threading.Event()
        self._worker = None

    def put(self, job):
        if (self._worker and not self._worker.is_alive()) or not self._is_idle.wait(5):
            return
        self._is_idle.clear()
        self._jobs.put(job)
        while not self._is_idle.wait(0.002) and self._worker.is_alive():
            pass

    put_nowait = put

    def get(self):
        self._worker = threading.current_thread()
        self._is_idle.set()
        job = self._jobs.get()
        sys.setprofile(threading.getprofile())
        return job
