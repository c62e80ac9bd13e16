"""The state as it was at one moment. A snapshot or a digest reads it piece by piece while the node keeps applying
commands."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftkit_core.replicated.containers import Container, StateDict, StateSet
from raftkit_core.replicated.frames import frame, frames_of
from raftkit_core.replicated.values import are_plain, encode
from raftkit_core.state_machine.nesting import with_stack_headroom


class View:
    """A copy-on-write view of the state. Before a command changes a container, the view saves a shallow copy of it. A
    shallow copy is enough because committed values are never changed in place."""

    def __init__(self, root: StateDict) -> None:
        self.root = root
        self._kept: dict[int, tuple[Container, tuple[list[Any], list[Any] | None]]] = {}

    def keep(self, container: Container) -> None:
        """Save the committed content of ``container``, which is about to change."""
        if id(container) not in self._kept:
            self._kept[id(container)] = container, container.committed()

    def content(self, container: Container) -> tuple[list[Any], list[Any] | None]:
        kept = self._kept.get(id(container))
        return container.committed() if kept is None else kept[1]

    def plain(self, value: Any) -> Any:
        """Return ``value`` as it was when this view was created, with ordinary dicts and lists in place of the
        change-tracking dicts and sets."""
        if not isinstance(value, StateDict | StateSet):
            return value
        keys, values = self.content(value)
        if values is None:
            return keys
        return dict(zip(keys, values if are_plain(values) else map(self.plain, values), strict=True))

    def frames(self) -> Iterator[bytes]:
        for name, value in self._items(self.root):
            may_be_cut = not self.root.entries.value_at(name).has_length_limit
            if may_be_cut and isinstance(value, StateDict):
                yield from frames_of(name, self._items(value), self._encode_items)
            elif may_be_cut and isinstance(value, list):
                yield from frames_of(name, value, encode)
            else:
                yield frame(name, with_stack_headroom(encode, self.plain(value)))

    def _items(self, container: StateDict) -> Iterator[tuple[Any, Any]]:
        keys, values = self.content(container)
        return zip(keys, values or (), strict=True)

    def _encode_items(self, items: list[tuple[Any, Any]]) -> bytes:
        part = dict(items)
        return encode(part if are_plain(part.values()) else {key: self.plain(value) for key, value in items})
