"""Tries the order of the final log as the linearization.

If that order explains every result and agrees with real time, the history is linearizable and no search is needed. If
it does not, nothing is proved, and the search decides.

Only the order is taken from the log. The effect of each command is computed again, starting from an absent key.
"""

from collections.abc import Sequence

from msgspec import UNSET

from raftkit_core.testing.linearizability.history import DurableWrite, Operation
from raftkit_core.testing.linearizability.settling import Signature, each_once, signature

INFINITY = float("inf")


class _Version:
    """The state of a key between two changes. ``maker`` is the change that created it; None for the initial state."""

    def __init__(self, maker: Operation | None, revision: int) -> None:
        self.maker = maker
        self.revision = revision
        """The log index of the change that wrote this value; 0 if the key is absent."""
        self.observers: list[Operation] = []
        """Operations that observed this version: reads, refused writes, and writes that changed nothing."""


def explains(operations: Sequence[Operation], durable: Sequence[DurableWrite]) -> bool:
    """Whether the log order of ``durable``, the committed commands of one key, is a valid linearization of that key's
    ``operations``. The operations must have been prepared by ``settling.settle``."""
    versions = _replayed(operations, durable)
    if versions is None:
        return False
    by_revision = {version.revision: version for version in versions if version.revision}
    of_absence = []
    for operation in operations:
        if operation.kind != "get":
            continue
        if operation.found is None:
            if operation.revision is not UNSET and operation.revision != 0:
                return False
            of_absence.append(operation)
            continue
        version = None if operation.revision is UNSET else by_revision.get(operation.revision)
        if version is None or version.maker is None or version.maker.value != operation.found:
            return False
        version.observers.append(operation)
    return _agrees_with_time(versions, sorted(of_absence, key=lambda read: read.called))


def _replayed(operations: Sequence[Operation], durable: Sequence[DurableWrite]) -> list[_Version] | None:
    """Replay the log, and return the successive states of the key. Returns None if an operation's result contradicts
    the replay."""
    claimed = {
        operation.revision: operation
        for operation in operations
        if operation.outcome == "ok" and _has_log_index(operation)
    }
    others: dict[Signature, list[Operation]] = {}
    for operation in sorted(operations, key=lambda each: each.called, reverse=True):
        if operation.kind != "get" and not (operation.outcome == "ok" and _has_log_index(operation)):
            others.setdefault(signature(operation), []).append(operation)
    versions = [_Version(None, 0)]
    value: str | None = None
    for entry in each_once(durable):
        found = claimed.pop(entry.index, None)
        if found is None:
            waiting = others.get(signature(entry))
            if not waiting:
                return None
            found = waiting.pop()
        elif signature(found) != signature(entry):
            return None
        revision = versions[-1].revision
        holds = (found.if_revision is UNSET or found.if_revision == revision) and (
            found.kind != "cas" or found.expected is UNSET or found.expected == value
        )
        if found.outcome != "unknown" and holds is (found.outcome == "refused"):
            return None
        changes = holds and (found.kind != "delete" or revision != 0)
        if found.outcome == "ok":
            told = found.previous_revision
            if found.changed is not changes or (changes and told is not UNSET and told != revision):
                return None
        if changes:
            value = None if found.kind == "delete" or found.value is UNSET else found.value
            versions.append(_Version(found, 0 if found.kind == "delete" else entry.index))
        else:
            versions[-1].observers.append(found)
    unexplained = any(operation.outcome != "unknown" for waiting in others.values() for operation in waiting)
    return None if claimed or unexplained else versions


def _has_log_index(operation: Operation) -> bool:
    return operation.kind != "get" and operation.revision is not UNSET


def _agrees_with_time(versions: list[_Version], of_absence: list[Operation]) -> bool:
    """Whether the key can have gone through ``versions`` in this order, given when each operation was called and
    returned. Each change is placed at its earliest possible moment.

    ``of_absence`` are the reads that found the key absent. The key may be absent several times, so these reads must be
    assigned to a version. A read gets the first absent version for which no operation on a later version had returned
    before the read was called.
    """
    limits = [INFINITY] * (len(versions) + 1)
    """For each version, the earliest return time of an operation on it or on a later version."""
    for position in range(len(versions) - 1, -1, -1):
        version = versions[position]
        ends = [_end(each) for each in (*version.observers, *([version.maker] if version.maker is not None else []))]
        limits[position] = min([limits[position + 1], *ends])
    moment = -INFINITY
    absent = 0
    for position, version in enumerate(versions):
        if version.maker is not None:
            moment = max(moment, version.maker.called)
            if moment > _end(version.maker):
                return False
        began = moment
        for observer in version.observers:
            if began > _end(observer):
                return False
            moment = max(moment, observer.called)
        if version.revision == 0:
            while absent < len(of_absence) and of_absence[absent].called <= limits[position + 1]:
                if began > _end(of_absence[absent]):
                    return False
                moment = max(moment, of_absence[absent].called)
                absent += 1
    return absent == len(of_absence)


def _end(operation: Operation) -> float:
    return INFINITY if operation.outcome == "unknown" else operation.returned
