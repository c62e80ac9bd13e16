"""The snapshot format of a replicated class: a sequence of frames. Each frame is a 4-byte length followed by
``[attribute, part]`` in MessagePack.

A collection may be split into several parts. Each part is a valid value of the attribute's type. If a key occurs in
several parts of a dict, its values are the parts of a large collection.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.state_parts import PART_BYTES
from raftkit_core.util.checkpoint import checkpoint

FRAME_BYTES = 64 * 1024
"""Target size of one snapshot frame when a large dict or list is split over several frames."""
FIRST_ITEMS = 256
"""The number of items in the first of those frames, before their size is known."""

_LENGTH = struct.Struct(">I")
_decode = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw]).decode


def frame(name: str, part: bytes) -> bytes:
    encoded = msgspec.msgpack.encode((name, msgspec.Raw(part)))
    return _LENGTH.pack(len(encoded)) + encoded


def frames_of(name: str, items: Iterable[Any], encode: Callable[[list[Any]], bytes]) -> Iterator[bytes]:
    """Yield the frames of the collection attribute ``name``. ``encode`` converts a slice of ``items`` to the payload of
    one frame."""
    return (frame(name, part) for part in parts_of(items, encode))


def parts_of(items: Iterable[Any], encode: Callable[[list[Any]], bytes]) -> Iterator[bytes]:
    """Encode ``items`` in slices of about ``FRAME_BYTES``. There is at least one slice."""
    count, rest = FIRST_ITEMS, iter(items)
    while True:
        taken = list(islice(rest, count))
        part = with_stack_headroom(encode, taken)
        yield part
        if len(taken) < count:
            return
        count = max(1, min(count * FRAME_BYTES // len(part), 8192))


def chunks_of(frames: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the frames in chunks of at most ``PART_BYTES``."""
    for each in frames:
        for start in range(0, len(each), PART_BYTES):
            yield each[start : start + PART_BYTES]


def take_frames(buffer: bytearray) -> Iterator[tuple[str, msgspec.Raw]]:
    """Remove the complete frames from ``buffer``, and yield the name and the encoded value of each."""
    while len(buffer) >= _LENGTH.size and len(buffer) >= (end := _LENGTH.size + _LENGTH.unpack_from(buffer)[0]):
        yield with_stack_headroom(_decode, bytes(buffer[_LENGTH.size : end]))
        del buffer[:end]


async def read_frames(chunks: AsyncIterator[bytes], take: Callable[[str, msgspec.Raw], None]) -> None:
    """Read a snapshot stream, and call ``take`` with the attribute name and the still encoded value of each frame.
    Raises: ValueError, msgspec.DecodeError."""
    buffer = bytearray()
    async for chunk in chunks:
        buffer += chunk
        for name, part in take_frames(buffer):
            take(name, part)
            await checkpoint()
    if buffer:
        raise ValueError("it ends too early")
