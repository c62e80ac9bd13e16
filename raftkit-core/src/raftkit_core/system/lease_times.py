"""A table of times by the id of a lease, kept in the form that a snapshot has. So a million take 27 MB, and a snapshot
neither sorts nor encodes them."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from struct import Struct

_ROW = Struct(">9sQ2sQ")  # stored format
"""A record as two binary values of MessagePack: a prefix of seven bytes with the id, and the time."""
_KEY_HEAD, _TIME_HEAD = b"\xc4\x0f", b"\xc4\x08"
_KEY_END = 17
ROW_BYTES = _ROW.size
BLOCK_ROWS = 128


class LeaseTimes(Mapping[int, int]):
    """Times in milliseconds, in ascending order of ids. Each change is also noted in ``changes``, as a record."""

    def __init__(self, prefix: bytes, changes: dict[bytes, bytes | None]) -> None:
        self.prefix = prefix
        self._head = _KEY_HEAD + prefix
        self._changes = changes
        self.blocks: list[bytes] = []
        self._firsts: list[int] = []
        """For each block, an id above those of earlier blocks, and not above its own."""

    def __len__(self) -> int:
        return sum(map(len, self.blocks)) // ROW_BYTES

    def __iter__(self) -> Iterator[int]:
        return (row[1] for block in self.blocks[:] for row in _ROW.iter_unpack(block))

    def __getitem__(self, lease_id: int) -> int:
        number, offset = self._find(lease_id)
        if offset < 0:
            raise KeyError(lease_id)
        return int.from_bytes(self.blocks[number][offset + ROW_BYTES - 8 : offset + ROW_BYTES])

    def _find(self, lease_id: int) -> tuple[int, int]:
        """The block for an id, and the offset of its row, or -1. No number is long enough to look like a head."""
        number = bisect_right(self._firsts, lease_id) - 1
        return (0, -1) if number < 0 else (number, self.blocks[number].find(self._head + lease_id.to_bytes(8)))

    def store(self, lease_id: int, time_ms: int) -> None:
        self.insert(lease_id, time_ms)
        self._changes[self.prefix + lease_id.to_bytes(8)] = time_ms.to_bytes(8)

    def insert(self, lease_id: int, time_ms: int) -> None:
        row = _ROW.pack(self._head, lease_id, _TIME_HEAD, time_ms)
        if not self.blocks:
            self.blocks = [row]
            self._firsts = [lease_id]
            return
        number = max(bisect_right(self._firsts, lease_id) - 1, 0)
        block = self.blocks[number]
        key = row[:_KEY_END]
        if block[-ROW_BYTES:] < key:
            block += row
        else:
            at = ROW_BYTES * bisect_left(range(0, len(block), ROW_BYTES), key, key=lambda at: block[at : at + _KEY_END])
            block = block[:at] + row + block[at + ROW_BYTES * block.startswith(key, at) :]
            self._firsts[number] = min(self._firsts[number], lease_id)
        self.blocks[number] = block
        if len(block) > 2 * (half := BLOCK_ROWS * ROW_BYTES):
            self.blocks[number : number + 1] = block[:half], block[half:]
            self._firsts.insert(number + 1, _ROW.unpack_from(block, half)[1])

    def delete(self, *lease_ids: int) -> None:
        for lease_id in lease_ids:
            number, offset = self._find(lease_id)
            if offset >= 0:
                self._changes[self.prefix + lease_id.to_bytes(8)] = None
                block = self.blocks[number]
                self.blocks[number] = block[:offset] + block[offset + ROW_BYTES :]
                if len(block) == ROW_BYTES:
                    del self.blocks[number], self._firsts[number]

    def read_block(self, encoded: bytes, offset: int) -> int:
        """Take some of the rows that begin at ``offset`` of a snapshot's records, and return their number. Every
        release has written them in order."""
        if not encoded.startswith(self._head, offset):
            return 0
        rows = re.compile(rb"(?s)(?:%s.{8}%s.{8}){0,%d}" % (re.escape(self._head), _TIME_HEAD, BLOCK_ROWS))
        if (found := rows.match(encoded, offset)) is None or not (block := found[0]):
            return 0
        self.blocks.append(block)
        self._firsts.append(_ROW.unpack_from(block)[1])
        return len(block) // ROW_BYTES

    def records(self) -> Iterator[tuple[bytes, bytes]]:
        for block in self.blocks:
            for at in range(0, len(block), ROW_BYTES):
                yield block[at + 2 : at + _KEY_END], block[at + _KEY_END + 2 : at + ROW_BYTES]
