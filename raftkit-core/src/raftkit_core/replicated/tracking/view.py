"""The state as it was at one moment. A snapshot or a digest reads it piece by piece while the node keeps applying
commands."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from typing import Any

import msgspec

from raftkit_core.replicated.encoding.datatypes import deque_data
from raftkit_core.replicated.encoding.snapshot_frames import FRAME_BYTES, Group, frame, groups_of, packed, parts_of
from raftkit_core.replicated.encoding.values import UserValue, are_plain
from raftkit_core.replicated.tracking.containers import Container, Contents, StateDict, StateSet
from raftkit_core.replicated.tracking.deques import StateDeque
from raftkit_core.state_machine.nesting import with_stack_headroom

SMALL_ITEMS = 64
"""A container in a dict gets frames of its own if it has more items than this, with those of the containers in it."""

REORDER_STEP_KEYS = 8192

_CONTAINERS = (StateDict, StateSet, StateDeque)


class View:
    """A copy-on-write view of the state. Before a command changes a container, the view saves a shallow copy of it. A
    shallow copy is enough because committed values are never changed in place."""

    def __init__(self, encode: Callable[[UserValue], bytes], instance: object = None) -> None:
        self._encode = encode
        self._instance = instance
        """Keeps a state whole that is replaced meanwhile; see ``State.retire``."""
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
        if isinstance(value, StateDict) and (self._lost_orders or value.lost_order() is not None):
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
            for part in parts_of(self.content(value)[0], self._encode):
                yield part if maxlen is None else self._encode(deque_data(msgspec.Raw(part), maxlen))
        else:
            yield from (self._encode({}) for _ in self._sort(value))  # each frame lets other tasks run
            yield from self._parts_of_dict(value)

    def _parts_of_dict(self, container: StateDict) -> Iterator[bytes]:
        if not container.entries.value.tracked or not self._length(container):
            return packed(self._groups_of(self._items(container)), is_map=True)
        return self.parts_of_items(self._items(container))

    def parts_of_items(self, all_items: Iterable[tuple[UserValue, UserValue]]) -> Iterator[bytes]:
        """Encode keys and values as several dicts. A large container is split, and has its key in each of its parts."""
        for is_group, found in groupby(self._groups_and_parts(all_items), lambda each: type(each) is tuple):
            if is_group:
                yield from packed(found, is_map=True)
            else:
                yield from found

    def _groups_and_parts(self, all_items: Iterable[tuple[UserValue, UserValue]]) -> Iterator[Any]:
        """Yield a ``Group`` for what may share a frame, and the whole parts of each large container."""
        for are_containers, items in groupby(all_items, lambda item: isinstance(item[1], _CONTAINERS)):
            if not are_containers:
                yield from self._groups_of(items)
                continue
            for key, container in items:
                if self._count(container) <= SMALL_ITEMS:
                    pair = with_stack_headroom(self._encode, (key, self.plain(container)))
                    if len(pair) <= FRAME_BYTES:
                        yield 2, pair[1:]
                        continue
                    del pair
                for part in self._parts(container):
                    yield self._encode({key: msgspec.Raw(part)})

    def _groups_of(self, items: Iterable[tuple[UserValue, UserValue]]) -> Iterator[Group]:
        return groups_of(chain.from_iterable(items), self._encode, is_map=True)

    def _length(self, container: Container) -> int:
        kept = self._kept.get(id(container))
        return len(container if kept is None else kept[1][0])

    def _count(self, container: Container) -> int:
        """Count the items of ``container`` and of the containers in it, until they exceed ``SMALL_ITEMS``."""
        count = self._length(container)
        if count <= SMALL_ITEMS and isinstance(container, StateDict) and container.entries.value.tracked:
            for value in self.content(container)[1] or ():
                if isinstance(value, _CONTAINERS) and (count := count + self._count(value)) > SMALL_ITEMS:
                    break
        return count

    def _items(self, container: StateDict) -> Iterator[tuple[UserValue, UserValue]]:
        keys, values = self.content(container)
        return zip(keys, values or (), strict=True)
