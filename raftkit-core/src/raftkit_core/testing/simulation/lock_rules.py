"""A simple model of locks, built from the committed log, for rule S34 (locks are granted in order, within limits).

It shares no logic with the real lock table, only the command types.
"""

from __future__ import annotations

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


class _Place(msgspec.Struct):
    id: LockRequestId
    name: str
    capacity: int
    token: int = 0
    slot: int = 0


class LockRules:
    """All lock requests as of ``index``, in the order of their log entries."""

    def __init__(self, trace: Trace, breach: Callable[[str, NodeId, str], None]) -> None:
        self._trace = trace
        self._breach = breach
        self._places: list[_Place] = []
        self._cluster = ""
        self._base = 0
        self.index = -1

    def raised(self, command: RaiseTokens) -> None:
        if command.cluster != self._cluster:
            self._cluster, self._base = command.cluster, max(self._base + TOKENS_APART, command.base)

    def entered(self, request_id: LockRequestId, command: Enter, index: int) -> None:
        place = _Place(request_id, command.name, command.capacity)
        self._places.append(place)
        self._grant(index)
        if command.now_or_never and not place.token:
            self._places.remove(place)
        self._trace.seen("place.granted_at_once" if place.token else "place.waits")

    def left(self, request_ids: Iterable[LockRequestId], index: int) -> None:
        gone = frozenset(request_ids)
        self._places = [place for place in self._places if place.id not in gone]
        self._grant(index)

    def ended(self, sessions: Iterable[int], index: int) -> None:
        gone = frozenset(sessions)
        self.left([place.id for place in self._places if place.id[0] in gone], index)

    def _grant(self, index: int) -> None:
        for name in sorted({place.name for place in self._places if not place.token}):
            line = [place for place in self._places if place.name == name]
            held = [place for place in line if place.token]
            for place in line:
                if place.token:
                    continue
                held.append(place)
                if len(held) > min((each.capacity or inf for each in held), default=inf):
                    break
                place.token = self._base + index
                place.slot = min(set(range(len(held))) - {each.slot for each in held if each is not place})

    def look_at(self, node: NodeId, applied_index: int, places: LockTable) -> None:
        """S34: the lock requests of ``node``, with their tokens and slots, are those that follow from the log."""
        if applied_index != self.index:
            return
        due = {place.id: (place.token, place.slot) for place in self._places}
        found = {
            (session, serial): (place.token, place.slot)
            for session in {place.id[0]: None for place in self._places}
            for serial, place in places.of_session(session).items()
        }
        if found != due or len(places) != len(due):
            self._breach("S34", node, f"has the places {found} at {applied_index}; the log gives {due}")
