"""The system machine's section of a snapshot, and its records. There may be a million dates of leases among them, so
those are kept apart, and read in steps."""

import struct
from collections.abc import Iterator, Mapping
from io import BytesIO
from itertools import chain

import msgspec

from raftkit_core.errors import StorageCorrupt
from raftkit_core.system.lease_dates import LEASE_RECORD, STEP_DATES, LeaseDates
from raftkit_core.system.lease_times import ROW_BYTES
from raftkit_core.util.checkpoint import checkpoint

_STEP_BLOCKS = 250
_RECORDS_FIELD = b"\xa7records"
_LENGTH_BYTES = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xDE: 2, 0xDF: 4}
"""The size of the length that follows each head of MessagePack for binary values and maps."""


class _Section(msgspec.Struct, frozen=True):  # stored format
    time_ms: int
    records: dict[bytes, bytes] = {}


def encode_section(
    time_ms: int, before: dict[bytes, bytes], dates: LeaseDates, after: dict[bytes, bytes]
) -> list[bytes]:
    """The bytes of a ``_Section`` with all these records, in parts."""
    before = before | dates.cluster_record()
    start = msgspec.msgpack.encode(_Section(time_ms))[:-1] + _map_head(len(before) + len(dates) + len(after))
    first, last = (msgspec.msgpack.encode(each)[len(_map_head(len(each))) :] for each in (before, after))
    return [start, first, *dates.marks.blocks, *dates.renewals.blocks, last]


async def joined(parts: list[bytes]) -> bytes:
    whole = BytesIO()
    for count, part in enumerate(parts, 1):
        whole.write(part)
        if not count % _STEP_BLOCKS:
            await checkpoint()
    return whole.getvalue()


def _map_head(count: int) -> bytes:
    if count < 16:
        return bytes([0x80 + count])
    return b"\xde" + count.to_bytes(2) if count < 2**16 else b"\xdf" + count.to_bytes(4)


def _length_at(encoded: bytes, offset: int) -> tuple[int, int]:
    """The length of a map or a binary value, and the offset of its content. Raises: LookupError."""
    if 0x80 <= encoded[offset] < 0x90:
        return encoded[offset] - 0x80, offset + 1
    end = offset + 1 + _LENGTH_BYTES[encoded[offset]]
    return int.from_bytes(encoded[offset + 1 : end]), end


class StoredState:
    """Filled by the steps of :meth:`read_section` or :meth:`read_records`, which raise StorageCorrupt."""

    def __init__(self) -> None:
        self.time_ms = 0
        self.dates = LeaseDates({})
        self.others: dict[bytes, bytes] = {}

    @classmethod
    async def of(cls, stored: bytes | Mapping[bytes, bytes]) -> StoredState:
        state = cls()
        for _ in state.read_records(stored) if isinstance(stored, Mapping) else state.read_section(stored):
            await checkpoint()
        return state

    def read_records(self, records: Mapping[bytes, bytes]) -> Iterator[None]:
        for count, (key, value) in enumerate(records.items(), 1):
            if not key.startswith(LEASE_RECORD):
                self.others[key] = value
                continue
            try:
                self.dates.load(key, value)
            except struct.error as error:
                raise damaged_state(error) from error
            if not count % STEP_DATES:
                yield

    def read_section(self, encoded: bytes) -> Iterator[None]:
        try:
            if len(encoded) > STEP_DATES * ROW_BYTES and LEASE_RECORD in encoded:
                pieces: list[bytes] = []
                yield from self._cut_out_dates(encoded, pieces)
                encoded = b"".join(pieces)
            section = msgspec.msgpack.decode(encoded, type=_Section) if encoded else _Section(0)
        except (msgspec.MsgspecError, ValueError, LookupError, RecursionError) as error:
            raise damaged_state(error) from error
        self.time_ms = section.time_ms
        yield from self.read_records(section.records)

    def _cut_out_dates(self, encoded: bytes, pieces: list[bytes]) -> Iterator[None]:
        """Leave the rest of the section in ``pieces``. Each record is walked, because a result may look like a date."""
        head_at = encoded.index(_RECORDS_FIELD) + len(_RECORDS_FIELD)
        left, offset = _length_at(encoded, head_at)
        turns = 0
        while left > 0:
            start = offset
            if rows := self.dates.marks.read_block(encoded, offset) or self.dates.renewals.read_block(encoded, offset):
                offset += rows * ROW_BYTES
            else:
                offset = sum(_length_at(encoded, sum(_length_at(encoded, offset))))
                pieces.append(encoded[start:offset])
            left -= rows or 1
            if not (turns := turns + 1) % _STEP_BLOCKS:
                yield
        pieces[:] = encoded[:head_at], _map_head(len(pieces)), *pieces, encoded[offset:]


class AllRecords(Mapping[bytes, bytes]):
    """The records ``others`` and those of ``dates``, which are made only when they are read."""

    def __init__(self, others: dict[bytes, bytes], dates: LeaseDates) -> None:
        self._others = others | dates.cluster_record()
        self._tables = dates.marks, dates.renewals

    def __len__(self) -> int:
        return len(self._others) + sum(map(len, self._tables))

    def __iter__(self) -> Iterator[bytes]:
        return chain(self._others, (key for times in self._tables for key, _ in times.records()))

    def __getitem__(self, key: bytes) -> bytes:
        for times in self._tables:
            if key[:-8] == times.prefix:
                return times[int.from_bytes(key[-8:])].to_bytes(8)
        return self._others[key]


def damaged_state(error: Exception) -> StorageCorrupt:
    return StorageCorrupt(f"damaged state of the system machine: {error}", subject="state machine", verb="restore")
