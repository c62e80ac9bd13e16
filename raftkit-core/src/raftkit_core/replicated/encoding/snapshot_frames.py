"""The snapshot format of a replicated class: a sequence of frames. Each frame is a 4-byte length followed by
``[attribute, part]`` in MessagePack.

A collection may be split into several parts. Each part is a valid value of the attribute's type. If a key occurs in
several parts of a dict, its values are the parts of a large collection.
"""

import struct
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, TypeAlias

import msgspec

from raftkit_core.state_machine.nesting import with_stack_headroom
from raftkit_core.state_machine.state_parts import PART_BYTES
from raftkit_core.util.checkpoint import checkpoint

FRAME_BYTES = 64 * 1024
"""Target size of one snapshot frame when a large dict or list is split over several frames."""
FRAME_VALUES = 16_384
"""A frame also ends after about this many keys and values, so that it loads in one short step."""
GROUP_VALUES = 32
"""At most this many keys and values are encoded at once. Their size is known only afterwards, so this bounds the memory
when large records follow small ones."""

Encode: TypeAlias = Callable[[Any], bytes]
Group: TypeAlias = tuple[int, bytes]
"""A number of values, and their encodings in a row."""

# The first bytes of MessagePack headers. A short header includes a length below 16, and the others add two bytes.
_SHORT_MAP = 0x80
_SHORT_ARRAY = 0x90
_ARRAY_16 = 0xDC
_MAP_16 = 0xDE

_LENGTH = struct.Struct(">I")
_decode = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw]).decode


def frame(name: str, part: bytes) -> bytes:
    encoded = msgspec.msgpack.encode((name, msgspec.Raw(part)))
    return _LENGTH.pack(len(encoded)) + encoded


def parts_of(items: Iterable[Any], encode: Encode) -> Iterator[bytes]:
    """Encode ``items`` as one or more arrays of about ``FRAME_BYTES``."""
    return packed(groups_of(items, encode))


def groups_of(values: Iterable[Any], encode: Encode, *, is_map: bool = False) -> Iterator[Group]:
    """Encode ``values`` in groups of at most twice ``FRAME_BYTES``, or of one larger item. For a map, keys and values
    alternate, and an item is a pair."""
    width = step = 2 if is_map else 1
    for block in _blocks_of(values):
        start = 0
        while start < len(block):
            # A smaller step is taken only once, because it may grow.
            starts = range(start, len(block) if step == GROUP_VALUES else start + 1, step)
            pieces, size = with_stack_headroom(partial(_fill_frame, encode, block), starts)
            if is_too_large := size > 2 * FRAME_BYTES and step > width:
                pieces.pop()
            count = min(len(pieces) * step, len(block) - start)
            if pieces:
                yield count, b"".join([each[3:] if each[0] == _ARRAY_16 else each[1:] for each in pieces])
            start += count
            fitting = 0 if is_too_large else count * FRAME_BYTES // size
            step = max(width, min(fitting - fitting % width, GROUP_VALUES))


def _blocks_of(values: Iterable[Any]) -> Iterator[list[Any]]:
    if isinstance(values, list):
        return (values[start : start + FRAME_VALUES] for start in range(0, len(values), FRAME_VALUES))
    rest = iter(values)
    return iter(lambda: list(islice(rest, FRAME_VALUES)), [])


def _fill_frame(encode: Encode, values: list[Any], starts: range) -> tuple[list[bytes], int]:
    """Encode slices of ``values`` as arrays until they exceed ``FRAME_BYTES``. Return them, and their size."""
    pieces = []
    size = 0
    step = starts.step
    for start in starts:
        piece = encode(values[start : start + step])
        pieces.append(piece)
        size += len(piece)
        if size > FRAME_BYTES:
            break
    return pieces, size


def packed(groups: Iterable[Group], *, is_map: bool = False) -> Iterator[bytes]:
    """Join ``groups`` into one or more arrays or maps of about ``FRAME_BYTES``."""
    pieces: list[bytes] = []
    count = size = 0
    for more, piece in groups:
        if size >= FRAME_BYTES or count >= FRAME_VALUES:
            yield b"".join([_head(count, is_map), *pieces])
            pieces = []
            count = size = 0
        pieces.append(piece)
        count += more
        size += len(piece)
    yield b"".join([_head(count, is_map), *pieces])


def _head(values: int, is_map: bool) -> bytes:
    """The MessagePack header of an array or map. A frame has fewer than 65,536 values."""
    length, short, long = (values // 2, _SHORT_MAP, _MAP_16) if is_map else (values, _SHORT_ARRAY, _ARRAY_16)
    return bytes([short | length]) if length < 16 else struct.pack(">BH", long, length)


def chunks_of(frames: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the frames in chunks of at most ``PART_BYTES``."""
    for each in frames:
        for start in range(0, len(each), PART_BYTES):
            yield each[start : start + PART_BYTES]


def take_frames(buffer: bytearray) -> Iterator[tuple[str, msgspec.Raw]]:
    """Remove the complete frames from ``buffer``, and yield the name and the encoded value of each."""
    while len(buffer) >= _LENGTH.size and len(buffer) >= (end := _LENGTH.size + _LENGTH.unpack_from(buffer)[0]):
        encoded = bytes(memoryview(buffer)[_LENGTH.size : end])
        del buffer[:end]  # first, because releases up to 0.1.19 can write a whole attribute as one frame
        yield with_stack_headroom(_decode, encoded)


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
