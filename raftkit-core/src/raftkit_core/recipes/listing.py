"""The ``limit`` of a query that lists what a recipe holds."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import TypeVar

from raftkit_core.replicated.encoding.datatypes import runs_on_every_node

T = TypeVar("T")


def listed(items: Iterable[T], limit: int | None, most: int, *, on_every_node: int) -> list[T]:
    """Return the first ``limit`` items, or all. Raises: ValueError for more than ``most``.

    ``on_every_node`` is the default limit within a command that every node runs, because stored logs depend on it.
    """
    if limit is None and runs_on_every_node.get():
        limit = on_every_node
    if limit is not None and not 0 <= limit <= most:
        raise ValueError(f"limit must be from 0 to MAX_LISTED = {most}, not {limit}")
    found = list(islice(items, most + 1 if limit is None else limit))
    if len(found) > most:
        raise ValueError(f"there are more than MAX_LISTED = {most} to list: give a limit")
    return found
