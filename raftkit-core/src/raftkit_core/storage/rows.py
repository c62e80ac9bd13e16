"""A snapshot format for a state that consists of rows, such as the tables of a database.

Each row is MessagePack behind its length in four bytes, and a length of zero ends the snapshot. Equal rows in equal
order give equal bytes.
"""

import threading
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import msgspec

from raftkit_core.errors import StorageCorrupt, StorageError
from raftkit_core.storage.file_snapshots import in_thread
from raftkit_core.storage.guard import StoreGuard
from raftkit_core.types.decoding import DECODE_ERRORS

_CHUNK_BYTES = 256 * 1024
_LENGTH_BYTES = 4


class RowSnapshot(AsyncIterator[bytes]):
    """The chunks of a snapshot, for ``RaftStateMachine.snapshot`` to return.

    ``rows`` must show the state of this moment, however late it is read, and in an order that is the same on every
    node. It is read in other threads, one at a time, and ``guard`` translates its errors. ``release`` is called once,
    when the snapshot is read, closed or dropped. It ends the transaction or connection behind ``rows``. Keep
    snapshots that hold a connection in a ``weakref.WeakSet``, and close them when the state machine closes.
    """

    def __init__(self, rows: Iterable[Any], guard: StoreGuard, release: Callable[[], object] | None = None) -> None:
        self._release: Callable[[], object] | None = release or (lambda: None)
        self._lock = threading.Lock()
        self._rows = iter(rows)
        self._guard = guard
        self._buffer = bytearray()
        self._is_read = False

    async def __anext__(self) -> bytes:
        if chunk := await in_thread(self._next_chunk):
            return chunk
        raise StopAsyncIteration

    def _next_chunk(self) -> bytes:
        if not self._is_read:
            self._fill()
        if self._is_read:
            self.close()
        chunk = bytes(self._buffer[:_CHUNK_BYTES])
        del self._buffer[:_CHUNK_BYTES]
        return chunk

    def _fill(self) -> None:
        with self._lock, self._guard.translating("read"):
            if self._release is None:
                raise StorageError("the snapshot was closed while it was read", subject="snapshot", verb="read")
            while len(self._buffer) < _CHUNK_BYTES and not self._is_read:
                body = next(map(msgspec.msgpack.encode, self._rows), b"")
                self._buffer += len(body).to_bytes(_LENGTH_BYTES, "big") + body
                self._is_read = not body

    def close(self) -> None:
        """Call ``release``, unless that was done. A later read of further rows raises StorageError."""
        with self._lock:
            release, self._release = self._release, None
            self._rows = iter(())  # a cursor of sqlite3 would keep the files of its closed connection open
        if release is not None:
            release()

    async def aclose(self) -> None:
        self.close()

    def __del__(self) -> None:
        self.close()


async def decode_rows(chunks: AsyncIterator[bytes], row_type: Any) -> AsyncIterator[list[Any]]:
    """Yield the rows of a :class:`RowSnapshot` in lists, each row decoded as ``row_type``.

    Raises: StorageCorrupt, even after the last list; whatever ``chunks`` raises.
    """
    decoder = msgspec.msgpack.Decoder(row_type)
    buffer = bytearray()
    is_complete = False
    async for chunk in chunks:
        buffer += chunk
        rows = []
        while len(buffer) >= _LENGTH_BYTES and not is_complete:
            end = _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES], "big")
            if end > len(buffer):
                break
            is_complete = end == _LENGTH_BYTES
            try:
                if not is_complete:
                    rows.append(decoder.decode(buffer[_LENGTH_BYTES:end]))
            except DECODE_ERRORS as error:
                raise _damaged(f"has a row that cannot be decoded: {error}") from error
            del buffer[:end]
        if rows:
            yield rows
    if buffer or not is_complete:
        raise _damaged("has bytes after its end" if is_complete else "is cut short")


def _damaged(what: str) -> StorageCorrupt:
    return StorageCorrupt(f"the snapshot {what}", subject="snapshot", verb="read")


__all__ = ["RowSnapshot", "decode_rows"]
