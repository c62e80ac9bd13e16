"""The state as it was at one moment. A snapshot or a digest reads it piece by piece while the node keeps applying
commands."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice

import msgspec

from raftkit_core.replicated.encoding.datatypes import deque_data
from raftkit_core.replicated.encoding.snapshot_frames import frame, parts_of
from raftkit_core.replicated.encoding.values import UserValue, are_plain
from raftkit_core.replicated.tracking.containers import Container, Contents, StateDict, StateSet
from raftkit_core.replicated.tracking.deques import StateDeque
from raftkit_core.state_machine.nesting import with_stack_headroom

SMALL_ITEMS = 64
"""A container in a dict gets frames of its own if it has more items than this."""

REORDER_STEP_KEYS = 8192

_CONTAINERS = (StateDict, StateSet, StateDeque)


class View:
    """A copy-on-write view of the state. Before a command changes a container, the view saves a shallow copy of it. A
    shallow copy is enough because committed values are never changed in place."""

    def __init__(self, encode: Callable[[UserValue], bytes]) -> None:
        self._encode = encode
        self._kept: dict[int, tuple[Container, Contents]] = {}
        self._lost_orders: dict[int, Iterator[UserValue] | None] = {}

    def keep(self, container: Container) -> None:
        """Save the committed content of ``container``, which is about to change."""
        if id(container) not in self._kept:
            if isinstance(container, StateDict):
                self._lost_orders[id(container)] = container.lost_order()
            self._kept[id(container)] = container, container.committed()

    def _sort(self, container: StateDict) -> Iterator[None]:
        """Put the view's copy of ``container`` in insertion order if a rollback has disturbed that, in short steps."""
        if container.lost_order() is not None:
            self.keep(container)
        if (order := self._lost_orders.pop(id(container), None)) is None:
            return
        items = self._items(container)
        unsorted = dict[UserValue, UserValue]()
        while step := dict(islice(items, REORDER_STEP_KEYS)):
            unsorted |= step
            yield
        keys, values = list[UserValue](), list[UserValue]()
        while newest := list(islice(order, REORDER_STEP_KEYS)):
            for key in newest:
                if key in unsorted:
                    keys.append(key)
                    values.append(unsorted.pop(key))
            yield
        keys.reverse()
        values.reverse()
        self._kept[id(container)] = container, (keys, values)

    def content(self, container: Container) -> Contents:
        kept = self._kept.get(id(container))
        return container.committed() if kept is None else kept[1]

    def plain(self, value: UserValue) -> UserValue:
        """Return ``value`` as it was when this view was created, with ordinary dicts and lists in place of the
        change-tracking containers."""
        if not isinstance(value, _CONTAINERS):
            return value
        if isinstance(value, StateDict):
            for _ in self._sort(value):
                pass
        keys, values = self.content(value)
        if values is None:
            return deque_data(keys, getattr(value, "maxlen", None))
        return dict(zip(keys, values if are_plain(values) else map(self.plain, values), strict=True))

    def frames(self, root: StateDict, names: Sequence[str] = ()) -> Iterator[bytes]:
        for name, value in self._items(root):
            if names and name not in names:
                continue
            if isinstance(value, list) and not root.entries.value_at(name).has_length_limit:
                parts = parts_of(value, self._encode)
            else:
                parts = self._parts(value)
            yield from (frame(name, part) for part in parts)

    def _parts(self, value: UserValue) -> Iterator[bytes]:
        """Encode ``value`` in one or more parts, each of which fits its type."""
        if not isinstance(value, _CONTAINERS) or value.entries.has_length_limit:
            yield with_stack_headroom(self._encode, self.plain(value))
        elif not isinstance(value, StateDict):
            maxlen = getattr(value, "maxlen", None)
            yield from parts_of(self.content(value)[0], lambda items: self._encode(deque_data(items, maxlen)))
        else:
            yield from (self._encode({}) for _ in self._sort(value))  # each frame lets other tasks run
            yield from self._parts_of_dict(value)

    def _parts_of_dict(self, container: StateDict) -> Iterator[bytes]:
        if not container.entries.value.tracked or not self._length(container):
            return parts_of(self._items(container), self._encode_items)
        return self.parts_of_items(self._items(container))

    def parts_of_items(self, all_items: Iterable[tuple[UserValue, UserValue]]) -> Iterator[bytes]:
        """Encode keys and values as several dicts. A large container is split, and has its key in each of its parts."""
        for is_large, items in groupby(all_items, lambda item: self._is_large(item[1])):
            if is_large:
                yield from (self._encode({key: msgspec.Raw(part)}) for key, each in items for part in self._parts(each))
            else:
                yield from parts_of(items, self._encode_items)

    def _length(self, container: Container) -> int:
        kept = self._kept.get(id(container))
        return len(container if kept is None else kept[1][0])

    def _is_large(self, value: UserValue) -> bool:
        """Whether ``value`` is a container with more than ``SMALL_ITEMS`` items, or holds one."""
        if not isinstance(value, _CONTAINERS):
            return False
        if self._length(value) > SMALL_ITEMS:
            return True
        return bool(value.entries.value.tracked) and any(map(self._is_large, self.content(value)[1] or ()))

    def _items(self, container: StateDict) -> Iterator[tuple[UserValue, UserValue]]:
        keys, values = self.content(container)
        return zip(keys, values or (), strict=True)

    def _encode_items(self, items: list[tuple[UserValue, UserValue]]) -> bytes:
        part = dict(items)
        return self._encode(part if are_plain(part.values()) else {key: self.plain(value) for key, value in items})
