"""Encodes the state of a state machine piece by piece, so that the node can keep applying commands between the
pieces."""

from __future__ import annotations

import copy
import heapq
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import count, islice
from typing import Any, Literal

import msgspec

from raftkit_core.state_machine.nesting import with_stack_headroom

Order = Literal["deterministic"] | None
LARGE_ITEMS = 10_000
"""A dict or list with at least this many items is encoded piece by piece, so that it does not block the event loop."""
PART_ITEMS = 1024
PART_BYTES = 1024 * 1024
_PLAIN = {str, bytes, int, float, bool, type(None)}
"""Immutable types."""
_HEADS = {dict: 0xDE, list: 0xDC}
"""MessagePack type bytes of a map and an array with 16 to 65,535 items. The type byte for more items is one higher."""


def encoded_parts(state: Any, order: Order = None) -> Iterator[bytes]:
    """The bytes of ``msgspec.msgpack.encode(state, order=order)``, in parts of at most 1 MiB; some are empty.

    The result reflects the state at the time of the call. A large dict or list of plain values (text, bytes, numbers)
    is copied shallowly and encoded part by part. Everything else is encoded at once, because a command may change it. A
    large collection is recognized only if it is the state itself, or a direct field or dict value of the state.
    """
    for attempt in count():
        large: dict[bytes, dict[Any, Any] | list[Any]] = {}
        encoded = _encode(_with_placeholders(state, partial(_placeholder_for, large, order, attempt)), order)
        if all(encoded.count(name) == 1 for name in large):
            return _parts(encoded, large, order)
    raise AssertionError("a state has finitely many bytes")


def _placeholder_for(large: dict[bytes, dict[Any, Any] | list[Any]], order: Order, attempt: int, value: Any) -> Any:
    """Return a 16-byte placeholder if ``value`` is a large collection to encode later; else ``value``."""
    if type(value) not in _HEADS or len(value) < LARGE_ITEMS:
        return value
    items = value.values() if type(value) is dict else value
    if not _PLAIN.issuperset(map(type, items)):
        return value
    if order is not None and type(value) is dict and set(map(type, value)) != {str}:
        return value
    name = b"part%06d%06d" % (attempt, len(large))
    large[name] = value.copy()
    return name


def _with_placeholders(state: Any, placeholder_for: Callable[[Any], Any]) -> Any:
    found = placeholder_for(state)
    if found is not state:
        return found
    if type(state) is dict and len(state) < LARGE_ITEMS:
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


def _parts(encoded: bytes, large: dict[bytes, Any], order: Order) -> Iterator[bytes]:
    """Yield ``encoded`` in chunks, with each placeholder replaced by the encoding of the large collection that it
    stands for."""
    start = 0
    for found, name in sorted((encoded.index(name), name) for name in large):
        head = found - 2  # the placeholder's two header bytes: type and size
        yield from _cut(encoded[start:head])
        for part in _collection(large[name], order):
            yield from _cut(part) if part else (part,)
        start = found + len(name)
    yield from _cut(encoded[start:])


def _cut(data: bytes) -> Iterator[bytes]:
    for start in range(0, len(data), PART_BYTES):
        yield data[start : start + PART_BYTES]


def _collection(collection: dict[Any, Any] | list[Any], order: Order) -> Iterator[bytes]:
    size = len(collection)
    is_medium = size < 1 << 16
    yield bytes([_HEADS[type(collection)] + (not is_medium)]) + size.to_bytes(2 if is_medium else 4, "big")
    items: Iterable[Any] = collection
    if isinstance(collection, dict) and order is not None:
        runs: list[list[str]] = []
        names = iter(collection)
        while run := sorted(islice(names, PART_ITEMS)):
            runs.append(run)
            yield b""  # lets the caller yield to the event loop
        items = heapq.merge(*runs)
    iterator = iter(items)
    while part := list(islice(iterator, PART_ITEMS)):
        encoded = msgspec.msgpack.encode(
            {name: collection[name] for name in part} if isinstance(collection, dict) else part, order=order
        )
        yield encoded[1 if len(part) < 16 else 3 :]
