"""Planted bugs in leases, conditional transactions, ranges and their watches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from raftkit_core.config import ReadPolicy
from raftkit_core.kv import apply
from raftkit_core.kv.changes import KvPart
from raftkit_core.kv.draft import Draft
from raftkit_core.kv.lease_timers import LeaseTimers
from raftkit_core.kv.memory_state import MemoryState
from raftkit_core.node.keys import RaftKeys
from raftkit_core.services import watch_resume
from raftkit_core.services.leases import LeaseService, _Term
from raftkit_core.testing.simulation.mutants.mutant import Harm, Patch, mutant
from raftkit_core.types.keys import If, KeyChange, KeyRecord, Lease, LeaseStatus, RangeResult
from raftkit_core.types.operations import KeepLease

_Plant = Callable[[Patch], None]


def _planted(id: str, what: str, harm: Harm = "safety") -> Callable[[_Plant], _Plant]:
    return mutant(id, harm, "runtime", what, profile="leases")


@_planted("keep-alive-renews-nothing", "A keep-alive is confirmed, but the lease keeps its deadline.")
def _(patch: Patch) -> None:
    patch.set(LeaseTimers, "renew", lambda self, lease_id, now: None)


@_planted("keep-alive-at-a-deposed-leader", "A leader renews a lease without confirming that it still leads.")
def _(patch: Patch) -> None:
    original = LeaseService._term_with

    async def term_with(self: LeaseService, lease_id: int, timeout: float) -> _Term:
        term = self._term
        if term is not None and lease_id in term.timers and lease_id not in term.timers.expiring:
            return term
        return await original(self, lease_id, timeout)

    patch.set(LeaseService, "_term_with", term_with)


@_planted("keep-alive-during-the-expiry", "A lease is renewed although its expiry is already in the log.")
def _(patch: Patch) -> None:
    original = LeaseService._term_with

    async def term_with(self: LeaseService, lease_id: int, timeout: float) -> _Term:
        if self._term is not None and lease_id in self._term.timers.expiring:
            return self._term
        return await original(self, lease_id, timeout)

    patch.set(LeaseService, "_term_with", term_with)


@_planted("lease-expires-while-the-machine-hangs", "A keep-alive counts only once the leader can respond to it.")
def _(patch: Patch) -> None:
    async def keep(self: LeaseService, operation: KeepLease, timeout: float) -> LeaseStatus:
        await self._term_with(operation.lease, timeout)
        return await original(self, operation, timeout)

    original: Callable[..., Awaitable[LeaseStatus]] = patch.set(LeaseService, "keep", keep)


@_planted(
    "new-leader-expires-all-leases", "A new leader expires the leases that it finds, without a full time to live."
)
def _(patch: Patch) -> None:
    original = LeaseService._load

    async def load(self: LeaseService, term: _Term) -> None:
        await original(self, term)
        term.timers.expiring.update(dict.fromkeys(term.timers._timers))

    patch.set(LeaseService, "_load", load)


@_planted("new-leader-forgets-leases", "A new leader times only the leases that are granted from then on.", "liveness")
def _(patch: Patch) -> None:
    async def scan_leases(self: MemoryState, after: int, limit: int) -> Sequence[Lease]:
        return []

    patch.set(MemoryState, "scan_leases", scan_leases)


@_planted("snapshot-detaches-keys", "After a restore, the end of a lease leaves its keys.")
def _(patch: Patch) -> None:
    original = MemoryState.extend

    def extend(self: MemoryState, items: Iterable[Lease | KeyRecord]) -> None:
        original(self, (replace(each, lease=0) if isinstance(each, KeyRecord) else each for each in items))

    patch.set(MemoryState, "extend", extend)


@_planted("refused-if-keeps-changes", "The operations of an If before a refused one take effect.")
def _(patch: Patch) -> None:
    patch.set(Draft, "undo", Draft.commit)


@_planted("nested-if-sees-changes", "A nested If compares after the operations before it, not with the state before.")
def _(patch: Patch) -> None:
    decide, operate = apply._Entry._decide, apply._Entry._operate

    async def decide_outermost(self: apply._Entry, command: If) -> apply._Branch:
        holds = (await decide(self, If(command.compares))).succeeded
        return apply._Branch(holds, list(command.then if holds else command.otherwise))

    async def decide_late(self: apply._Entry, operation: Any) -> Any:
        return await operate(self, await self._decide(operation) if isinstance(operation, If) else operation)

    patch.set(apply._Entry, "_decide", decide_outermost)
    patch.set(apply._Entry, "_operate", decide_late)


@_planted("range-is-read-locally", "A range is read without confirming the leader.")
def _(patch: Patch) -> None:
    original = RaftKeys.kv_range

    async def kv_range(self: RaftKeys, query: Any, **options: Any) -> RangeResult:
        return await original(self, query, **options | {"consistency": ReadPolicy.STALE})

    patch.set(RaftKeys, "kv_range", kv_range)


@_planted("watch-lacks-expired-keys", "A watch does not report the deletion of a key that had a lease.")
def _(patch: Patch) -> None:
    original = KvPart.key_changes

    def key_changes(self: KvPart) -> list[KeyChange]:
        return [each for each in original(self) if each.record or not (each.previous and each.previous.lease)]

    patch.set(KvPart, "key_changes", key_changes)


@_planted("watch-resumes-over-changes", "After a restart, a watch skips entries that changed its keys.")
def _(patch: Patch) -> None:
    patch.set(watch_resume, "_may_change", lambda entry, low, high: False)
