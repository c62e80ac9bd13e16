"""Encodes the state of a state machine piece by piece, so that the node can keep applying commands between the
pieces."""

import copy
import heapq
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import count, islice
from typing import Any, Literal, NamedTuple

import msgspec

from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.shapes import PLAIN_TYPES

Order = Literal["deterministic"] | None
PIECEWISE_ITEMS = 10_000
"""A dict or list with at least this many items is encoded piece by piece, so that it does not block the event loop."""
PART_ITEMS = 1024
PART_BYTES = 1024 * 1024

_Part = tuple[int, bytes]
"""A number of items, and their encoding without a header."""


class _Large(NamedTuple):
    """A large collection as it was at one moment."""

    is_map: bool
    size: int
    parts: Callable[[], Iterable[_Part]]

    def head(self, size: int) -> bytes:
        """Return the MessagePack header of such a collection with ``size`` items."""
        is_medium = size < 1 << 16
        return bytes([(0xDE if self.is_map else 0xDC) + (not is_medium)]) + size.to_bytes(2 if is_medium else 4, "big")


class EncodedState:
    """The bytes of ``msgspec.msgpack.encode(state, order=order)`` for the state at the time of the call.

    A large dict or list of plain values (text, bytes, numbers) is copied shallowly and encoded later, part by part.
    Everything else is encoded at once, because a command may change it. A large collection is recognized only if it is
    the state itself, or a direct field or dict value of the state.
    """

    def __init__(self, state: Any, order: Order = None) -> None:
        for attempt in count():
            large: dict[bytes, _Large] = {}
            encoded = _encode(_with_placeholders(state, partial(_placeholder_for, large, order, attempt)), order)
            if all(encoded.count(name) == 1 for name in large):
                break
        self._large: list[_Large] = []
        self._around: list[bytes] = []
        """The bytes before each large collection, and those after the last one."""
        start = 0
        for found, name in sorted((encoded.index(name), name) for name in large):
            self._large.append(large[name])
            self._around.append(encoded[start : found - 2])  # a placeholder has two header bytes: type and size
            start = found + len(name)
        self._around.append(encoded[start:])

    def parts(self) -> Iterator[bytes]:
        """Yield the bytes in parts of at most 1 MiB; some are empty."""
        for before, large in zip(self._around, self._large, strict=False):
            yield from _cut(before)
            yield large.head(large.size)
            for _, part in large.parts():
                yield from _cut(part) if part else (part,)
        yield from _cut(self._around[-1])

    def small_states(self) -> Iterator[tuple[bool, bytes]]:
        """Yield encoded states that together have every value, each with whether it has a collection's first items.

        Each has a slice of one large collection, and the others empty. A slice has at least as many bytes as the rest,
        which is repeated, so that all states together have little more than twice the bytes of the whole.
        """
        if not self._large:
            yield True, self._around[0]
        least_bytes = sum(map(len, self._around))
        for chosen in self._large:
            left = chosen.size
            size = 0
            items = bytearray()
            for part_size, part in chosen.parts():
                size += part_size
                items += part
                if len(items) >= least_bytes or size == left:
                    yield left == chosen.size, self._with_only(chosen, chosen.head(size) + items)
                    left, size, items = left - size, 0, bytearray()

    def _with_only(self, chosen: _Large, encoded: bytes) -> bytes:
        collections = [encoded if large is chosen else large.head(0) for large in self._large]
        return b"".join(each for pair in zip(self._around, [*collections, b""], strict=True) for each in pair)


def encoded_parts(state: Any, order: Order = None) -> Iterator[bytes]:
    """Return :meth:`EncodedState.parts` of ``state`` as it is now."""
    return EncodedState(state, order).parts()


def _placeholder_for(large: dict[bytes, _Large], order: Order, attempt: int, value: Any) -> Any:
    """Return a 16-byte placeholder if ``value`` is a large collection, which is then put into ``large``."""
    if not isinstance(value, dict | list | set | frozenset) or len(value) < PIECEWISE_ITEMS:
        return value
    is_map = isinstance(value, dict)
    items = value.values() if isinstance(value, dict) else value
    parts: Callable[[], Iterable[_Part]]
    if type(value) in (dict, list) and PLAIN_TYPES.issuperset(map(type, items)):
        if order is not None and is_map and set(map(type, value)) != {str}:
            return value
        parts = partial(_parts_of, value.copy(), order)
    elif order is None:  # in parts, so that they can be decoded one by one
        parts = list(_parts_of(value, None)).copy
    else:
        return value
    name = b"part%06d%06d" % (attempt, len(large))
    large[name] = _Large(is_map, len(value), parts)
    return name


def _with_placeholders(state: Any, placeholder_for: Callable[[Any], Any]) -> Any:
    found = placeholder_for(state)
    if found is not state:
        return found
    if type(state) is dict and len(state) < PIECEWISE_ITEMS:
        return {name: placeholder_for(value) for name, value in state.items()}
    if isinstance(state, msgspec.Struct):
        fields = {name: placeholder_for(getattr(state, name)) for name in state.__struct_fields__}
        if any(found is not getattr(state, name) for name, found in fields.items()):
            state = copy.copy(state)
            for name, found in fields.items():
                msgspec.structs.force_setattr(state, name, found)
    return state


def _encode(value: Any, order: Order) -> bytes:
    def encode(value: Any) -> bytes:
        try:
            return msgspec.msgpack.encode(value, order=order)
        except TypeError:
            if order is None:
                raise
        # msgspec can sort only string keys, so convert the other keys to strings first.
        plain = msgspec.to_builtins(value, builtin_types=(bytes,), str_keys=True, order=order)
        return msgspec.msgpack.encode(plain, order=order)

    return with_stack_headroom(encode, value)


def _cut(data: bytes) -> Iterator[bytes]:
    for start in range(0, len(data), PART_BYTES):
        yield data[start : start + PART_BYTES]


def _parts_of(collection: Any, order: Order) -> Iterator[_Part]:
    is_map = isinstance(collection, dict)
    items: Iterator[Any] = iter(dict.items(collection) if is_map else collection)
    if is_map and order is not None:
        runs: list[list[str]] = []
        names = iter(collection)
        while run := sorted(islice(names, PART_ITEMS)):
            runs.append(run)
            yield 0, b""  # lets the caller yield to the event loop
        items = ((name, collection[name]) for name in heapq.merge(*runs))
    while part := (dict if is_map else list)(islice(items, PART_ITEMS)):
        yield len(part), _encode(part, order)[1 if len(part) < 16 else 3 :]
