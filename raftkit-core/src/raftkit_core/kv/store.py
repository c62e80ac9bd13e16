"""The interface through which the rules of ``kv/1`` read a machine's records and leases.

The rules never write: they return what the machine must store. They are coroutines, so that one implementation serves
stores that wait for a server and stores that do not. The latter call :func:`run_now`.
"""

from collections.abc import Coroutine, Sequence
from typing import Any, Protocol

from raftkit_core.types.keys import KeyRange, KeyRecord, Lease


class RangeReader(Protocol):
    """The part of a :class:`KvReader` that reads ranges.

    A reader may also have ``async start_of_last(keys, count) -> bytes``, which returns where about the last ``count``
    of ``keys`` begin, or ``keys.start`` if there are fewer. Without it, each descending page reads its whole range.
    """

    async def scan(self, keys: KeyRange, limit: int) -> Sequence[KeyRecord]:
        """Return the first records in ``keys``, in ascending order: at most ``limit``, and none only if the range has
        none."""

    async def count(self, keys: KeyRange) -> int:
        """Return the number of records in ``keys``. Only queries call this."""


class KvReader(RangeReader, Protocol):
    """Reads one state of a ``kv/1`` machine, which must not change while the reader is in use."""

    async def records(self, keys: Sequence[str]) -> Sequence[KeyRecord | None]:
        """Return the record of each of ``keys``; None for a key that does not exist.

        A store that must copy the values may stop early, after at least one key, and is asked for the rest when they
        are needed. It should stop at about 16 MiB, so that a batch that names many large values need not hold them all.
        """

    async def leases(self, ids: Sequence[int]) -> Sequence[Lease | None]:
        """Return the lease with each of ``ids``; None for a lease that does not exist."""

    async def scan_leases(self, after: int, limit: int) -> Sequence[Lease]:
        """Return the first ``limit`` leases whose id is above ``after``, in ascending order. Only queries call this."""

    async def lease_keys(self, ids: Sequence[int]) -> Sequence[Sequence[str]]:
        """Return the keys of each of the leases ``ids``, in any order."""


def run_now[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never suspends. This needs no event loop, so it works in any thread."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    coroutine.close()
    raise RuntimeError("the coroutine has suspended; await it instead")


def size_of(record: KeyRecord) -> int:
    """Return the bytes of the record's key and value, as the limits of ``kv/1`` count them."""
    key = record.key
    return len(key if key.isascii() else key.encode()) + len(record.value)


__all__ = ["KvReader", "RangeReader", "run_now"]
