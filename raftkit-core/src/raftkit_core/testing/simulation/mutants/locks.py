"""Planted bugs in the handling of lock requests.

The locks, elections and registries that raftkit offers to applications are all built on these requests.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from raftkit_core.locks.client import LockKeeper
from raftkit_core.locks.state import Line, LockRecord, LockTable
from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.services import locks as lock_service
from raftkit_core.sessions.state import Sessions
from raftkit_core.system.commands import CloseSession
from raftkit_core.system.machine import SystemMachine, Tokens
from raftkit_core.testing.simulation.mutants.mutant import Patch, mutant
from raftkit_core.types.log_id import LogId
from raftkit_core.types.messages import TransferLeaderRequest


@mutant(
    "late-enter-accepted",
    "liveness",
    "runtime",
    "A client that gave up gets the lock when its late request arrives, and keeps it.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(Sessions, "give_up", lambda self, *arguments: None)


@mutant(
    "locks-have-room-for-all",
    "safety",
    "runtime",
    "Every client gets the lock at once.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(Line, "has_room_for", lambda self, place: True)


@mutant(
    "order-in-line-is-not-stored",
    "safety",
    "runtime",
    "After a restart a node grants the waiting places by session, not in the order in which they came.",
    profile="locks",
)
def _(patch: Patch) -> None:
    original = vars(LockTable)["from_records"].__func__

    def from_records(cls: type[LockTable], records: Mapping[bytes, bytes], *arguments: Any) -> LockTable:
        places: LockTable = original(cls, records, *arguments)
        for line in places._lines.values():
            for request_id in sorted(line.waiting):
                line.waiting.move_to_end(request_id)
        return places

    patch.set(LockTable, "from_records", classmethod(from_records))


@mutant(
    "places-outlive-their-session",
    "liveness",
    "runtime",
    "The lock of a client that died is never given to another one.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(LockTable, "end", lambda self, session: [])


@mutant(
    "holder-never-hears-of-its-loss",
    "safety",
    "runtime",
    "A client goes on after its session has ended.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(LockKeeper, "_look", lambda self: None)


@mutant(
    "place-of-a-cancelled-wait-stays",
    "liveness",
    "runtime",
    "A client that waited in vain stays in line, and blocks it when its turn comes.",
    profile="locks",
)
def _(patch: Patch) -> None:
    async def leave(self: LockKeeper, *arguments: Any) -> None:
        return None

    patch.set(LockKeeper, "_leave", leave)


@mutant(
    "latest-first",
    "safety",
    "runtime",
    "Whoever came last gets the lock first.",
    profile="locks",
)
def _(patch: Patch) -> None:
    original = LockTable.enter

    def enter(self: LockTable, request_id: tuple[int, int], place: LockRecord) -> Any:
        refused = original(self, request_id, place)
        if refused is None:
            self._lines[place.name].waiting.move_to_end(request_id, last=False)
        return refused

    patch.set(LockTable, "enter", enter)


@mutant(
    "grants-before-ends",
    "safety",
    "runtime",
    "An entry that ends sessions grants places before it has removed theirs.",
    profile="locks",
)
def _(patch: Patch) -> None:
    def end(self: SystemMachine, log_id: LogId, sessions: Sequence[int]) -> int:
        for session in sessions:
            names = [place.name for place in self.places.of_session(session).values()]
            self.places.grant(names, self.tokens.base + log_id.index)
            self.places.end(session)
        return sum(self.sessions.end(session) for session in sessions)

    patch.set(SystemMachine, "_end", end)


@mutant(
    "token-base-not-raised",
    "safety",
    "runtime",
    "A new cluster counts its fencing tokens from the base of the one it was made from.",
    profile="locks",
)
def _(patch: Patch) -> None:
    original = SystemMachine.apply

    def apply(self: SystemMachine, *arguments: Any) -> Any:
        base = self.tokens.base
        result = original(self, *arguments)
        self.tokens = Tokens(self.tokens.cluster, base)
        return result

    patch.set(SystemMachine, "apply", apply)


@mutant(
    "eviction-frees-at-once",
    "safety",
    "runtime",
    "An eviction closes the session while its holder still counts on its lease.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(lock_service, "EvictSession", CloseSession)


@mutant(
    "evicted-session-is-renewed",
    "safety",
    "runtime",
    "A leader confirms keep-alives of an evicted session.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(SessionKeeper, "is_evicted", lambda self, session_id: False)


@mutant(
    "renewal-after-passing-on",
    "safety",
    "runtime",
    "A leader confirms keep-alives after it has passed the remaining times on to its successor.",
    profile="locks",
)
def _(patch: Patch) -> None:
    patch.set(SessionKeeper, "has_passed_on", lambda self, applied: False)


@mutant(
    "passed-times-miss-renewals",
    "safety",
    "runtime",
    "A leader that transfers passes on deadlines from before the latest keep-alives.",
    profile="locks",
)
def _(patch: Patch) -> None:
    original = SessionKeeper.pass_on

    def pass_on(
        self: SessionKeeper, leadership: int, request: TransferLeaderRequest, now: float
    ) -> TransferLeaderRequest:
        passed = original(self, leadership, request, now).sessions_left_ms
        return replace(
            request, sessions_left_ms={known: int((at - now) * 1000) for at, known in self._order if known in passed}
        )

    patch.set(SessionKeeper, "pass_on", pass_on)
