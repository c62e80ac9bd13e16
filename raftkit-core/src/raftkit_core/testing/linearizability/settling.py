"""Prepares ("settles") a history for the checkers.

Reads without a response and definitely failed operations are dropped. Where possible, the committed log at the end of
the test decides whether a write of unknown outcome took effect.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

import msgspec
from msgspec import UNSET, UnsetType

from raftkit_core.testing.linearizability.history import DurableWrite, Operation

Signature = tuple[str, str, str | UnsetType]


def settle(operations: Iterable[Operation], durable: Sequence[DurableWrite] | None = None) -> list[Operation]:
    """Return the operations that a search must put in order. Among them, only writes can have an unknown outcome.

    The final log ``durable``, if given, tells more about a write of unknown outcome:

    - If no log entry can be that write, it is dropped.
    - A put or cas gets an entry's index as its revision, if the two match only each other.
    - If that write is an unconditional put, and a response showed its revision or a later one, it becomes ``ok``. It
      counts as finished by the time of that response.
    """
    kept = [
        operation
        for operation in operations
        if operation.outcome != "failed"
        and not (operation.kind == "get" and (operation.outcome != "ok" or operation.consistency == "stale"))
    ]
    if durable is None or all(operation.outcome != "unknown" for operation in kept):
        return kept
    indexes = _unclaimed_indexes(kept, durable)
    writers = Counter(signature(operation) for operation in kept if operation.kind != "get")
    bounds = _Bounds(kept)
    settled = []
    for operation in kept:
        if operation.outcome == "unknown":
            found = indexes.get(signature(operation), [])
            if not found:
                continue
            if len(found) == 1 and writers[signature(operation)] == 1 and operation.kind != "delete":
                operation = _at(operation, found[0], bounds)
        settled.append(operation)
    return settled


def without_repeats(operations: Sequence[Operation]) -> Sequence[Operation]:
    """Merge the retries of a session's write into one operation, from the first call to the first response."""
    if not any(operation.session for operation in operations):
        return operations
    whole: dict[tuple[int, int], Operation] = {}
    kept: list[Operation] = []
    for operation in operations:
        if not operation.session or operation.kind == "get":
            kept.append(operation)
            continue
        identity = (operation.session, operation.serial)
        known = whole.setdefault(identity, operation)
        if known is not operation:
            answer = operation if _rank(operation) < _rank(known) else known
            whole[identity] = msgspec.structs.replace(answer, called=min(known.called, operation.called))
    return [*kept, *whole.values()]


def each_once(durable: Iterable[DurableWrite]) -> Iterator[DurableWrite]:
    """Yield the log entries without a session's duplicates, because only the first copy is applied."""
    carried_out: set[tuple[int, int]] = set()
    for entry in durable:
        if entry.session:
            if (entry.session, entry.serial) in carried_out:
                continue
            carried_out.add((entry.session, entry.serial))
        yield entry


def _rank(operation: Operation) -> tuple[int, float]:
    """Sort key for the attempts of one write: attempts with a response come first.

    Definite failures come last, because another attempt of the same write may still have taken effect.
    """
    return (["ok", "refused", "unknown", "failed"].index(operation.outcome), operation.returned)


def signature(operation: Operation | DurableWrite) -> Signature:
    """Return (kind, key, value). Log entries are matched to operations by this, because they do not name the client."""
    return (operation.kind, operation.key, operation.value)


def _unclaimed_indexes(operations: Iterable[Operation], durable: Iterable[DurableWrite]) -> dict[Signature, list[int]]:
    """Map each signature to the indexes of its log entries that no acknowledged write accounts for."""
    claimed = {operation.revision for operation in operations if operation.outcome == "ok" and operation.kind != "get"}
    indexes: dict[Signature, list[int]] = {}
    for entry in durable:
        if entry.index not in claimed:
            indexes.setdefault(signature(entry), []).append(entry.index)
    return indexes


def _at(operation: Operation, index: int, bounds: _Bounds) -> Operation:
    returned = bounds.applied_by(index)
    if operation.kind == "put" and operation.if_revision is UNSET and returned is not None:
        returned = max(returned, operation.called)
        return msgspec.structs.replace(operation, outcome="ok", revision=index, returned=returned)
    # The write's condition may have failed, so the outcome stays unknown.
    return msgspec.structs.replace(operation, revision=index)


class _Bounds:
    """Gives the latest time by which a log index must have been applied.

    That is the time of the first response that shows this index or a later one.
    """

    def __init__(self, operations: Iterable[Operation]) -> None:
        seen = sorted(
            (2 * operation.revision + (operation.kind == "get"), operation.returned)
            for operation in operations
            if operation.outcome == "ok" and operation.revision is not UNSET
        )
        self._positions = [position for position, _ in seen]
        self._earliest = list(accumulate((returned for _, returned in reversed(seen)), min))[::-1]

    def applied_by(self, index: int) -> float | None:
        at = bisect_right(self._positions, 2 * index)
        return self._earliest[at] if at < len(self._earliest) else None
