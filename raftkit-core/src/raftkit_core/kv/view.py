"""A consistent view of a table of the memory machine, which is read while entries are applied."""

from collections.abc import Iterable, Iterator

from raftkit_core.util.ordered_keys import keys_from


class KvView[K: (str, int, bytes), V]:
    """The keys and values of a dict as they were when this object was created. ``parts`` are its sorted keys.

    Nothing is copied; instead the machine calls :meth:`keep` with what it replaces. Copying a million references would
    block the event loop, both during the copy and in later garbage collections.
    """

    __slots__ = ("__weakref__", "_before", "_current", "parts")

    def __init__(self, current: dict[K, V], parts: list[list[K]]) -> None:
        self._current: dict[K, V] = current
        self.parts: list[list[K]] = parts
        self._before: dict[K, V] = {}
        """The original value of each key that has changed since this view was created."""

    def keep(self, replaced: Iterable[tuple[K, V | None]]) -> None:
        """Save the values that keys had before a change, so that this view keeps returning them."""
        for key, value in replaced:
            if value is not None:
                self._before.setdefault(key, value)

    def __getitem__(self, key: K) -> V:
        """Return the value of ``key``, which must be in the view."""
        return self._before.get(key) or self._current[key]

    def values(self, start: K) -> Iterator[V]:
        """Yield the values of the keys from ``start`` on, in key order."""
        before, current = self._before, self._current
        for key in keys_from(self.parts, start):
            yield before.get(key) or current[key]
