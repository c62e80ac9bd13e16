"""Mutants in the handling of lock requests.

The locks, elections and registries that raftkit offers to applications are all built on these requests.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from raftkit_core.locks.client import LockKeeper
from raftkit_core.locks.state import Line, LockRecord, LockTable
from raftkit_core.requests import sessions as session_service
from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.services.locks import service as lock_service
from raftkit_core.sessions.state import Sessions
from raftkit_core.system.commands import CloseSession
from raftkit_core.system.machine import SystemMachine, Tokens
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import TransferLeaderRequest
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("late-enter-accepted", "liveness", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """A client that gave up gets the lock when its late request arrives, and keeps it."""
    patch.set(Sessions, "give_up", lambda self, *arguments: None)


@mutant("locks-have-room-for-all", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """Every client gets the lock at once."""
    patch.set(Line, "has_room_for", lambda self, place: True)


@mutant("order-in-line-is-not-stored", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """After a restart a node grants the waiting places by session, not in the order in which they came."""
    original = vars(LockTable)["from_records"].__func__

    def from_records(cls: type[LockTable], records: Mapping[bytes, bytes], *arguments: Any) -> LockTable:
        places: LockTable = original(cls, records, *arguments)
        for line in places._lines.values():
            for request_id in sorted(line.waiting):
                line.waiting.move_to_end(request_id)
        return places

    patch.set(LockTable, "from_records", classmethod(from_records))


@mutant("places-outlive-their-session", "liveness", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """The lock of a client that died is never given to another one."""
    patch.set(LockTable, "end", lambda self, session: [])


@mutant("holder-never-hears-of-its-loss", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """A client goes on after its session has ended."""
    patch.set(LockKeeper, "_look", lambda self: None)


@mutant("place-of-a-cancelled-wait-stays", "liveness", "runtime", profile="locks")
@instead_of(LockKeeper, "_leave")
async def _(self: LockKeeper, *arguments: Any) -> None:
    """A client whose wait has timed out stays in line, and blocks it when its turn comes."""
    return None


@mutant("latest-first", "safety", "runtime", profile="locks")
@around(LockTable, "enter")
def _(original: Original[Any], self: LockTable, request_id: tuple[int, int], place: LockRecord) -> Any:
    """Whoever came last gets the lock first."""
    refused = original(self, request_id, place)
    if refused is None:
        self._lines[place.name].waiting.move_to_end(request_id, last=False)
    return refused


@mutant("grants-before-ends", "safety", "runtime", profile="locks")
@instead_of(SystemMachine, "_end")
def _(self: SystemMachine, log_id: LogId, sessions: Sequence[int]) -> int:
    """An entry that ends sessions grants places before it has removed theirs."""
    for session in sessions:
        names = [place.name for place in self.places.of_session(session).values()]
        self.places.grant(names, self.tokens.base + log_id.index)
        self.places.end(session)
    return sum(self.sessions.end(session) for session in sessions)


@mutant("token-base-not-raised", "safety", "runtime", profile="locks")
@around(SystemMachine, "apply")
def _(original: Original[Any], self: SystemMachine, *arguments: Any) -> Any:
    """A new cluster counts its fencing tokens from the base of the one it was made from."""
    base = self.tokens.base
    result = original(self, *arguments)
    self.tokens = Tokens(self.tokens.cluster, base)
    return result


@mutant("eviction-frees-at-once", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """An eviction closes the session while its holder still counts on its lease."""
    patch.set(lock_service, "EvictSession", CloseSession)


@mutant("evicted-session-is-renewed", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """A leader confirms keep-alives of an evicted session."""
    patch.set(SessionKeeper, "is_evicted", lambda self, session_id: False)


@mutant("keep-alive-passes-an-eviction", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """A keep-alive does not wait for a committed entry that ends or evicts its session."""
    patch.set(session_service, "_ended_sessions", lambda body: ())


@mutant("renewal-after-passing-on", "safety", "runtime", profile="locks")
def _(patch: Patch) -> None:
    """A leader confirms keep-alives after it has passed the remaining times on to its successor."""
    patch.set(SessionKeeper, "has_passed_on", lambda self, committed: False)


@mutant("passed-times-miss-renewals", "safety", "runtime", profile="locks")
@around(SessionKeeper, "pass_on")
def _(
    original: Original[TransferLeaderRequest],
    self: SessionKeeper,
    leadership: int,
    request: TransferLeaderRequest,
    now: float,
) -> TransferLeaderRequest:
    """A leader that transfers passes on deadlines from before the latest keep-alives."""
    passed = original(self, leadership, request, now).sessions_left_ms
    return replace(
        request, sessions_left_ms={known: int((at - now) * 1000) for at, known in self._order if known in passed}
    )
