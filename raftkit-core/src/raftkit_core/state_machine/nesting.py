"""Limits on the depth and the number of values of new commands, and enough stack to read any command in the log.

Python's own recursion limit depends on its version and the caller's depth. If that limit determined whether an entry
can be decoded, one node could apply an entry that another node refuses.
"""

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

from raftkit_core.config import Config
from raftkit_core.errors import RequestTooLarge
from raftkit_core.util.loop_thread import LastingExecutor

MAX_COMMAND_DEPTH: Final = 500
"""Maximum depth of arrays and maps in a new command."""

_STACK_LEVELS: Final = 100_000
_STACK_BYTES: Final = 64 * 1024 * 1024
"""Stack size for 100,000 nesting levels; msgspec needs less than 500 bytes per level."""
_changing_limits = threading.Lock()
_former_limits: list[tuple[int, int]] = []
"""The recursion limit and the thread stack size are process-wide, so the last deep call to end restores them."""

_latest_counts: list[tuple[bytes, tuple[int, int]]] = []
"""A leader counts a call three times: to share out its time, before decoding, and before appending. A dict would hash
large bytes, which takes longer than skipping them."""
_KEPT_COUNTS: Final = 8
_FEW_VALUES: Final = 100


def with_stack_headroom[T](function: Callable[[Any], T], argument: Any) -> T:
    """Call ``function(argument)``. After a RecursionError, call it again in a thread with a large stack.

    Raises: RecursionError if the second call also runs out of stack.
    """
    try:
        return function(argument)
    except RecursionError:
        pass
    with _changing_limits:
        levels = sys.getrecursionlimit()
        sys.setrecursionlimit(max(levels, _STACK_LEVELS))
        _former_limits.append((levels, threading.stack_size(_STACK_BYTES)))
    try:
        with LastingExecutor(1) as thread:
            return thread.submit(copy_context().run, function, argument).result()
    finally:
        with _changing_limits:
            levels, size_bytes = _former_limits.pop()
            threading.stack_size(size_bytes)
            sys.setrecursionlimit(levels)


def is_deeper(data: bytes, levels: int) -> bool:
    """Whether valid MessagePack nests arrays and maps deeper than ``levels``. Uses a loop, not recursion."""
    if len(data) <= levels or len(data) - len(data.translate(None, _HEADS)) <= levels:
        return False
    at, left = 0, 1
    """Remaining items of the innermost open array or map."""
    outer: list[int] = []
    """Remaining items of each enclosing array or map."""
    while True:
        left -= 1
        size = _SIZES[data[at]]
        if size:
            at += size
        else:
            items, at = _begin(data, at)
            if items:
                outer.append(left)
                if len(outer) > levels:
                    return True
                left = items
        while not left:
            if not outer:
                return False
            left = outer.pop()


def check_counts(values: int, objects: int, config: Config) -> None:
    """Raises: RequestTooLarge if a request with ``values`` values, of which ``objects`` contain others, exceeds
    ``max_request_values`` or ``max_request_objects``."""
    if objects > config.max_request_objects:
        what = f"{config.max_request_objects} records, lists and dicts"
        setting = "max_request_objects"
    elif values > config.max_request_values:
        what = f"{config.max_request_values} values"
        setting = "max_request_values"
    else:
        return
    raise RequestTooLarge(
        f"the request has more than the {what} that {setting} allows",
        hint=f"split it, pass bulk data as bytes, or raise {setting} and the election timeout on every node",
    )


def count_values(data: bytes, config: Config) -> tuple[int, int]:
    """Count the values in MessagePack without building them, and the arrays and maps among them. The keys of maps do
    not count, nor does the mark that is stored with a pydantic model. Invalid data is counted as far as it can be read,
    and left for its decoder to refuse.

    Raises: as :func:`check_counts`, without reading the rest.
    """
    for known, counts in _latest_counts:
        if known == data:
            check_counts(*counts, config)
            return counts
    counts = _counts_in(data, config)
    if counts[0] > _FEW_VALUES:
        _latest_counts[:] = (bytes(data), counts), *_latest_counts[: _KEPT_COUNTS - 1]
    return counts


def _counts_in(data: bytes, config: Config) -> tuple[int, int]:
    at = 0
    left = 1
    values = 1
    objects = 0
    skipped = 0
    with suppress(IndexError):
        while left:
            left -= 1
            head = data[at]
            if size := _SIZES[head]:
                if head == _MODEL_MARK[0] and data.startswith(_MODEL_MARK, at):
                    end, items = _end_of_mark(data, at + size, _MARK_ITEMS * values - skipped)
                    skipped += items
                    if end and left:
                        at = end
                        left -= 1
                        values -= 1
                        continue
                at += size
                continue
            items, at = _begin(data, at)
            # Only arrays and maps begin with these bytes; a map has two items for each value.
            if head < 0xA0 or head >= 0xDC:
                left += items
                values += items // 2 if head < 0x90 or head >= 0xDE else items
                objects += 1
                check_counts(values - objects, objects, config)  # each open map may still have a mark
    check_counts(values, objects, config)
    return values, objects


def _end_of_mark(data: bytes, at: int, most: int) -> tuple[int, int]:
    """Return the offset after the mark at ``at``, and the number of items that were read. The offset is 0 if it has
    more than ``most`` items, or more arrays than a mark."""
    read = 0
    left = 1
    arrays = 0
    while left and read + left <= most and arrays <= 2:
        head = data[at]
        items, at = (0, at + size) if (size := _SIZES[head]) else _begin(data, at)
        arrays += 0x90 <= head < 0xA0 or head in (0xDC, 0xDD)
        read += 1
        left += items - 1
    return 0 if left else at, read


def check_values(data: bytes, config: Config) -> None:
    """Check MessagePack before it is decoded. Its bytes often show that it is small enough.

    Raises: as :func:`check_counts`.
    """
    size = len(data)
    most = config.max_request_objects
    if size > config.max_request_values or (size > most and size - len(data.translate(None, _HEADS)) > most):
        count_values(data, config)


def _begin(data: bytes, at: int) -> tuple[int, int]:
    """Parse the MessagePack header at offset ``at``. For an array or map, return the number of items (keys and values
    both count) and the offset of the first item. For any other value, return 0 and the offset after it."""
    head = data[at]
    if head < 0x90:
        return 2 * (head - 0x80), at + 1
    if head < 0xA0:
        return head - 0x90, at + 1
    after = at + 1 + _LENGTHS[head]
    length = int.from_bytes(data[at + 1 : after], "big")
    if head >= 0xDE:
        return 2 * length, after
    if head >= 0xDC:
        return length, after
    return 0, after + length + (0xC7 <= head <= 0xC9)  # an extension has a byte for its type


_MODEL_MARK: Final = b"\xb0<pydantic model>\x93"
"""How the mark begins that a replicated class stores with each model."""
_MARK_ITEMS: Final = 5
"""Marks have at most this many items for each value that they describe. Beyond that, they count as data."""
_HEADS: Final = bytes([*range(0x80, 0xA0), *range(0xDC, 0xE0)])
"""MessagePack type bytes of arrays and maps. Counting them in a message gives an upper bound for its depth."""
_LENGTHS: Final = dict(
    zip((*range(0xC4, 0xCA), *range(0xD9, 0xE0)), (1, 2, 4, 1, 2, 4, 1, 2, 4, 2, 4, 2, 4), strict=True)
)
"""Size in bytes of the length field, by MessagePack type byte, for binary data, extensions, text, arrays and maps."""
_SIZES: Final = (
    *[1] * 0x80,  # small numbers
    *[0] * 0x20,
    *range(1, 0x21),  # short text
    *(1, 1, 1, 1),  # None, unused, False, True
    *[0] * 6,
    *(5, 9, 2, 3, 5, 9, 2, 3, 5, 9),  # numbers
    *(3, 4, 6, 10, 18),  # short extensions
    *[0] * 7,
    *[1] * 0x20,  # small negative numbers
)
"""Total size of a MessagePack value, indexed by its first byte; 0 if the first byte does not determine the size."""
assert len(_SIZES) == 256
