"""Large parts of a response, which are encoded in steps while the response is sent.

A handler puts :func:`deferred_list` or :func:`deferred` into its document in place of stored keys and values. So a
response takes the memory of those, and not that of their encoding, which in JSON may be six times as large.
"""

import os
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import Any

import msgspec

from raftkit_core.types.keys import KeyRecord
from raftkit_core.types.kv import KeyValue
from raftkit_core.util.checkpoint import checkpoint

ENCODE_PIECE_BYTES = 64 * 1024
"""Other asyncio tasks may run after this many bytes were encoded. A smaller document is encoded at once."""
ITEM_BYTES = 128
"""The size of an item without its key and its value."""

_DEFERRED_MARK = os.urandom(16)
"""Stands for a deferred part in the encoded rest of a document. It is never sent, so no stored value can contain it."""
_json = msgspec.json.Encoder()
_msgpack = msgspec.msgpack.Encoder()


def size_of(item: Any) -> int:
    """About the memory that a key, or an object with a key or a value, takes."""
    key = item if isinstance(item, str) else getattr(item, "key", "")
    return ITEM_BYTES + len(key) + len(getattr(item, "value", None) or b"")


def size_of_all(items: Sequence[KeyValue | KeyRecord]) -> int:
    """The sum of :func:`size_of`, but faster."""
    return ITEM_BYTES * len(items) + sum([len(each.key) + len(each.value) for each in items])


class _Deferred:
    def __init__(self, items: Sequence[Any], body_of: Callable[[Any], Any], size: int, *, is_list: bool) -> None:
        self.items = items
        self.body_of = body_of
        self.size = size
        self.is_list = is_list


def deferred_list(items: Sequence[Any], body_of: Callable[[Any], Any], size: int | None = None) -> Any:
    """Stands for the list of ``body_of(item)`` for each of ``items``. ``size`` is their memory, if :func:`size_of`
    cannot tell it."""
    return _Deferred(items, body_of, size or sum(map(size_of, items)), is_list=True) if items else []


def deferred(item: Any, body_of: Callable[[Any], Any]) -> Any:
    """Stands for ``body_of(item)``; None for None."""
    return None if item is None else _Deferred([item], body_of, size_of(item), is_list=False)


class Encoding:
    """A document in JSON or MessagePack, followed by ``end``. Raises: TypeError if the format cannot hold it."""

    def __init__(self, document: Any, *, as_msgpack: bool = False, end: bytes = b"") -> None:
        self._as_msgpack = as_msgpack
        self._parts: list[_Deferred] = []
        encode = msgspec.msgpack.encode if as_msgpack else msgspec.json.encode
        self._rest = encode(document, enc_hook=self._defer) + end
        self.size = sum(part.size for part in self._parts) if self._parts else 0
        """About the memory that the deferred parts take."""
        self.is_large = self.size > ENCODE_PIECE_BYTES

    def _defer(self, part: Any) -> msgspec.Raw:
        if not isinstance(part, _Deferred):
            raise TypeError(f"Encoding objects of type {type(part).__name__} is unsupported")
        self._parts.append(part)
        return msgspec.Raw(_DEFERRED_MARK)

    def at_once(self) -> bytes:
        return b"".join(self._fragments()) if self._parts else self._rest

    async def in_steps(self) -> bytes:
        if not self.is_large:
            return self.at_once()
        whole = b"".join([piece async for piece in self.pieces()])
        await checkpoint(line="values")  # sending it copies it again
        return whole

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield the encoding in pieces of about ``ENCODE_PIECE_BYTES``, and let other asyncio tasks run before each."""
        fragments = self._fragments()
        while True:
            await checkpoint(line="values")
            if not (piece := _piece_of(fragments)):
                return
            yield piece

    def _fragments(self) -> Iterator[bytes]:
        encode = _msgpack.encode if self._as_msgpack else _json.encode
        first, *others = self._rest.split(_DEFERRED_MARK)
        yield first
        for part, after in zip(self._parts, others, strict=True):
            if not part.is_list:
                before = comma = closing = b""
            elif self._as_msgpack:
                before = b"\xdd" + len(part.items).to_bytes(4)
                comma = b""
                closing = b""
            else:
                before, comma, closing = b"[", b",", b"]"
            for item in part.items:
                yield before + encode(part.body_of(item))
                before = comma
            yield closing + after


def _piece_of(fragments: Iterator[bytes]) -> bytes:
    taken = []
    size = 0
    for fragment in fragments:
        taken.append(fragment)
        size += len(fragment) + ITEM_BYTES
        if size >= ENCODE_PIECE_BYTES:
            break
    return b"".join(taken)
