"""Predicts on the leader whether the session table will admit a write that is appended now.

An effect that its session refuses invalidates all effects behind it. So the forecast errs only towards "no", which
costs that one write a retry.
"""

from collections import defaultdict, deque
from contextlib import suppress

from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.system.commands import CloseSession, Leave, decode_system_command
from raftkit_core.system.machine import SYSTEM_MACHINE, SystemMachine
from raftkit_core.types.decoding import DECODE_ERRORS
from raftkit_core.types.entry import Envelope, decode_envelope


class _InFlight:
    """What the entries that are appended and not yet applied will do to one session."""

    __slots__ = ("floor", "is_closed", "last_index", "serials")

    def __init__(self) -> None:
        self.serials: dict[int, int] = {}
        """The serials that will be used, each with the index of its last entry."""
        self.floor = self.last_index = 0
        self.is_closed = False


class SessionForecast:
    """The session table as it will be at the end of this leader's log."""

    def __init__(self, system: SystemMachine, keeper: SessionKeeper) -> None:
        self._system = system
        self._keeper = keeper
        self._sessions: defaultdict[int, _InFlight] = defaultdict(_InFlight)
        self._entries: deque[tuple[int, int, int]] = deque()
        """Index, session and serial of each entry in flight that concerns a session."""

    def admits(self, call: Envelope) -> bool:
        """Whether ``call`` is certain to be admitted as a new write."""
        flight = self._sessions.get(call.session) or _InFlight()
        if self._will_end(call.session, flight):
            return False
        floor = max(flight.floor, call.acknowledged_floor)
        return self._system.sessions.would_admit(call.session, call.serial, floor, flight.serials, len(self._entries))

    def _will_end(self, session: int, flight: _InFlight) -> bool:
        return flight.is_closed or self._keeper.expiry_of(session) is not None

    def note(self, index: int, session: int, serial: int, floor: int) -> None:
        """Record that the entry ``index`` uses ``serial``, unless that is 0, and acknowledges up to ``floor``."""
        flight = self._sessions[session]
        flight.floor = max(flight.floor, floor)
        flight.last_index = index
        if serial:
            flight.serials[serial] = index
        self._entries.append((index, session, serial))

    def note_other(self, index: int, payload: bytes) -> None:
        """Record an entry that is not an effect, such as a lock request or the close of a session."""
        with suppress(*DECODE_ERRORS):
            envelope = decode_envelope(payload)
            if envelope.session:
                self.note(index, envelope.session, envelope.serial, envelope.acknowledged_floor)
            match decode_system_command(envelope.body) if envelope.machine == SYSTEM_MACHINE else None:
                case Leave(session, place, floor):
                    self.note(index, session, place, floor)
                case CloseSession(session):
                    self.note(index, session, 0, 0)
                    self._sessions[session].is_closed = True

    def forget(self, upto: float) -> None:
        """Forget the entries up to the index ``upto``, which the session table now shows."""
        while self._entries and self._entries[0][0] <= upto:
            index, session, serial = self._entries.popleft()
            flight = self._sessions[session]
            if flight.last_index <= index:
                del self._sessions[session]
            elif flight.serials.get(serial) == index:
                del flight.serials[serial]
