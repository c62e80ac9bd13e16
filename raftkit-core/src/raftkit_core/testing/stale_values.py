"""Finds a command that changes a list or record which was kept from an earlier call, for example by ``lru_cache``.
Such an object is no longer a part of the state, so a node would lose the change."""

import sys
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from raftkit_core.replicated.encoding.records import record_type
from raftkit_core.replicated.encoding.values import Tracked, children, keys_in, objects_in

MAX_KEPT = 200
"""Only this many of the newest kept objects are watched, because each costs time in every command."""


class StaleValues:
    def __init__(self) -> None:
        self._kept: dict[int, tuple[Any, str]] = {}
        """The objects that calls have read or stored, each with its attribute, by id. Outer ones come first."""
        self._current: set[int] = set()
        """The ids of those of the last call."""

    def add(self, touched: Iterable[Any]) -> None:
        """Note the values that a call has read from the ``touched`` containers, or put there."""
        self._forget_unused()
        seen: dict[int, Any] = {}
        for container in (each for each in touched if not isinstance(each, set)):
            for key in container.before:
                value = dict.get(container, key) if isinstance(container, dict) else container.item_at(key)
                name = (*container.path, key)[0]
                self._kept.update((id(each), (each, name)) for each in objects_in(value, seen, with_keys=True))
        self._current = set(seen)

    def _forget_unused(self) -> None:
        unused = object()  # whether the argument of getrefcount() counts depends on the version of Python
        for number in list(self._kept):
            value, name = self._kept.pop(number)
            if sys.getrefcount(value) > sys.getrefcount(unused) and _may_change(value):
                self._kept[number] = value, name
        self._kept = dict(list(self._kept.items())[-MAX_KEPT:])

    @contextmanager
    def unchanged_by(self, method: str) -> Iterator[None]:
        """Raises: AssertionError if the block changes a kept object, and does not store it."""
        self._forget_unused()
        before = [(value, name, _content(value)) for value, name in self._kept.values()]
        yield
        for value, name, content in before:
            if id(value) not in self._current and list(map(id, _content(value))) != list(map(id, content)):
                raise AssertionError(
                    f"{method} changes the {type(value).__name__} that was kept from an earlier call, so the change"
                    f" would be lost: read it from self.{name} again"
                )


def _content(value: Any) -> list[Any]:
    return list(value) if isinstance(value, bytearray) else [*keys_in(value), *children(value)]


def _may_change(value: Any) -> bool:
    if (record := record_type(type(value))) is not None:
        return not record.is_frozen
    return not isinstance(value, Tracked | Hashable)
