"""Close files and sockets in forked child processes.

A forked child inherits every open file and socket. If it outlives its parent, the parent's locks and ports stay taken.

Python's hook reports ``os.fork`` at once. A server such as uWSGI forks in C without that hook, so the child notices the
fork by its process id when it first uses raftkit.
"""

import os
import threading
from contextlib import suppress
from typing import Protocol
from weakref import WeakSet


class Inherited(Protocol):
    """Holds files or sockets that a forked child must not keep."""

    def close_in_child(self) -> None:
        """Close the files or sockets in the child, without side effects on the parent: no unlocking, no shutdown, no
        closing message."""


_inherited: WeakSet[Inherited] = WeakSet()
_process = os.getpid()
"""The process to which the files and sockets of ``_inherited`` belong."""
_closing: dict[int, threading.RLock] = {}
"""A lock for each process id, because an inherited lock may be held by a thread that only the parent has."""


def close_in_children(holder: Inherited) -> None:
    """Call ``holder.close_in_child()`` in every child that is forked from now on, while ``holder`` exists."""
    notice_fork()
    _inherited.add(holder)


def notice_fork() -> None:
    """Close everything inherited, if this process was forked in C and has not done so yet. A holder calls this before
    it uses or releases its files and sockets. Thread-safe."""
    if (process := os.getpid()) != _process:
        with _closing.setdefault(process, threading.RLock()):
            if process != _process:
                _close_all()


def _close_all() -> None:
    global _process
    for holder in list(_inherited):
        with suppress(OSError):  # the child may have closed a descriptor itself
            holder.close_in_child()
    _process = os.getpid()


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(after_in_child=_close_all)
