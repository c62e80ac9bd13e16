"""What an export and the change feed give to their reader."""

from datetime import datetime
from typing import Any

import msgspec


class Change(msgspec.Struct, frozen=True, gc=False):
    """One row of an export or of the change feed. ``path`` is an attribute, followed by keys. ``op`` is ``set``,
    ``delete``, ``clear`` or ``add``, and for a deque also ``append``, ``appendleft``, ``pop``, ``popleft`` or
    ``keep``."""

    op: str
    path: tuple[Any, ...]
    value: Any = msgspec.UNSET


class ChangeSet(msgspec.Struct, frozen=True, kw_only=True):
    """All changes of one command, or a piece of an export."""

    cursor: str = ""
    """``CLUSTER:INDEX``, after which the change feed continues. In an export, only the last piece has it, and the
    index."""
    index: int = 0
    method: str | None = None
    date: datetime | None = None
    """The time on the leader's clock. Leaders up to release 0.1.15 record neither this nor the method."""
    changes: list[Change]


__all__ = ["Change", "ChangeSet"]
