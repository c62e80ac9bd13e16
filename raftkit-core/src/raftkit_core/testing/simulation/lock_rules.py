"""A simple model of locks, built from the committed log, for rule S34 (locks are granted in order, within limits).

It shares no logic with the real lock table, only the command types.
"""

from collections.abc import Callable, Iterable
from math import inf

import msgspec

from raftkit_core.locks.state import LockTable
from raftkit_core.system.commands import RaiseTokens
from raftkit_core.system.machine import TOKENS_APART
from raftkit_core.testing.simulation.trace import Trace
from raftkit_core.types.ids import NodeId
from raftkit_core.types.locks import Enter

LockRequestId = tuple[int, int]


class _Request(msgspec.Struct):
    id: LockRequestId
    name: str
    capacity: int
    token: int = 0
    slot: int = 0


class LockRules:
    """Computes which lock requests must be granted or waiting once the log is applied up to ``index``.

    The requests are kept in the order of their log entries.
    """

    def __init__(self, trace: Trace, breach: Callable[[str, NodeId, str], None]) -> None:
        self._trace = trace
        self._breach = breach
        self._requests: list[_Request] = []
        self._cluster = ""
        self._base = 0
        self.index = -1

    def raised(self, command: RaiseTokens) -> None:
        if command.cluster != self._cluster:
            self._cluster, self._base = command.cluster, max(self._base + TOKENS_APART, command.base)

    def restored(self, applied_index: int, index: int) -> dict[int, int]:
        """Returns the new id of each holder's session."""
        holders = sorted({request.id[0] for request in self._requests if request.token})
        new_ids = {session: index - len(holders) + number for number, session in enumerate(holders)}
        self._requests = [request for request in self._requests if request.token]
        for request in self._requests:
            request.id = new_ids[request.id[0]], request.id[1]
            self._trace.seen("restore.keeps_a_lock")
        self._cluster = ""
        self._base = max(self._base + applied_index - index, 0)
        self.index = index
        return new_ids

    def entered(self, request_id: LockRequestId, command: Enter, index: int) -> None:
        request = _Request(request_id, command.name, command.capacity)
        self._requests.append(request)
        self._grant(index)
        if command.now_or_never and not request.token:
            self._requests.remove(request)
        self._trace.seen("place.granted_at_once" if request.token else "place.waits")

    def left(self, request_ids: Iterable[LockRequestId], index: int) -> None:
        gone = frozenset(request_ids)
        self._requests = [request for request in self._requests if request.id not in gone]
        self._grant(index)

    def ended(self, sessions: Iterable[int], index: int) -> None:
        gone = frozenset(sessions)
        self.left([request.id for request in self._requests if request.id[0] in gone], index)

    def _grant(self, index: int) -> None:
        for name in sorted({request.name for request in self._requests if not request.token}):
            queue = [request for request in self._requests if request.name == name]
            held = [request for request in queue if request.token]
            for request in queue:
                if request.token:
                    continue
                held.append(request)
                if len(held) > min((each.capacity or inf for each in held), default=inf):
                    break
                request.token = self._base + index
                request.slot = min(set(range(len(held))) - {each.slot for each in held if each is not request})

    def check_table(self, node: NodeId, applied_index: int, table: LockTable) -> None:
        """Check that the lock table of ``node`` matches the model, if both are at the same log index (S34).

        Each request must have the same fencing token and the same slot (its number among the holders of a semaphore).
        """
        if applied_index != self.index:
            return
        due = {request.id: (request.token, request.slot) for request in self._requests}
        found = {
            (session, serial): (request.token, request.slot)
            for session in {request.id[0]: None for request in self._requests}
            for serial, request in table.of_session(session).items()
        }
        if found != due or len(table) != len(due):
            self._breach("S34", node, f"has the lock requests {found} at {applied_index}; the log gives {due}")
