"""Close files and sockets in forked child processes.

A forked child inherits every open file and socket. If it outlives its parent, the parent's locks and ports stay taken.
"""

from __future__ import annotations

import os
from typing import Protocol
from weakref import WeakSet


class Inherited(Protocol):
    """Holds files or sockets that a forked child must not keep."""

    def close_in_child(self) -> None:
        """Close the files or sockets in the child, without side effects on the parent: no unlocking, no shutdown, no
        closing message."""


_inherited: WeakSet[Inherited] = WeakSet()


def close_in_children(holder: Inherited) -> None:
    """Call ``holder.close_in_child()`` in every child that is forked from now on, while ``holder`` exists."""
    _inherited.add(holder)


def _close_all() -> None:
    for holder in list(_inherited):
        holder.close_in_child()


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(after_in_child=_close_all)


__all__ = ["close_in_children"]
