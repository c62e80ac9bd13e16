"""Mutants in leases, conditional transactions, ranges and their watches."""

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
from raftkit_core.requests import watch_resume
from raftkit_core.services.leases.service import LeaseService, _Term
from raftkit_core.types.keys import If, KeyChange, KeyRecord, Lease, LeaseStatus, RangeResult
from raftkit_core.types.operations import KeepLease
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


@mutant("keep-alive-renews-nothing", "safety", "runtime", profile="leases")
def _(patch: Patch) -> None:
    """A keep-alive is confirmed, but the lease keeps its deadline."""
    patch.set(LeaseTimers, "renew", lambda self, lease_id, now: None)
    patch.set(LeaseTimers, "spare", lambda self, lease_id, now: None)


@mutant("keep-alive-at-a-deposed-leader", "safety", "runtime", profile="leases")
@around(LeaseService, "_term_with")
async def _(original: Original[Awaitable[_Term]], self: LeaseService, lease_id: int, timeout: float) -> _Term:
    """A leader renews a lease without confirming that it still leads."""
    term = self._term
    if term is not None and lease_id in term.timers and lease_id not in term.timers.expiring:
        return term
    return await original(self, lease_id, timeout)


@mutant("keep-alive-during-the-expiry", "safety", "runtime", profile="leases")
@around(LeaseService, "_term_with")
async def _(original: Original[Awaitable[_Term]], self: LeaseService, lease_id: int, timeout: float) -> _Term:
    """A lease is renewed although its expiry is already in the log."""
    if self._term is not None and lease_id in self._term.timers.expiring:
        return self._term
    return await original(self, lease_id, timeout)


@mutant("lease-expires-while-the-machine-hangs", "safety", "runtime", profile="leases")
def _(patch: Patch) -> None:
    """A keep-alive counts only once the leader has applied all earlier entries."""

    async def keep(self: LeaseService, operation: KeepLease, timeout: float) -> LeaseStatus:
        await self._host.leadership(timeout)
        return await original(self, operation, timeout)

    original: Callable[..., Awaitable[LeaseStatus]] = patch.set(LeaseService, "keep", keep)


@mutant("new-leader-expires-all-leases", "safety", "runtime", profile="leases")
@around(LeaseService, "_load")
async def _(original: Original[Awaitable[None]], self: LeaseService, term: _Term) -> None:
    """A new leader expires the leases that it finds, without a full time to live."""
    await original(self, term)
    term.timers.expiring.update(dict.fromkeys(term.timers._timers))


@mutant("new-leader-forgets-leases", "liveness", "runtime", profile="leases")
@instead_of(MemoryState, "scan_leases")
async def _(self: MemoryState, after: int, limit: int) -> Sequence[Lease]:
    """A new leader times only the leases that are granted from then on."""
    return []


@mutant("snapshot-detaches-keys", "safety", "runtime", profile="leases")
@around(MemoryState, "extend")
def _(original: Original[None], self: MemoryState, items: Iterable[Lease | KeyRecord], size_bytes: int) -> None:
    """After a restore, the end of a lease leaves its keys."""
    original(self, (replace(each, lease=0) if isinstance(each, KeyRecord) else each for each in items), size_bytes)


@mutant("refused-if-keeps-changes", "safety", "runtime", profile="leases")
def _(patch: Patch) -> None:
    """The operations of an If before a refused one take effect."""
    patch.set(Draft, "undo", Draft.commit)


@mutant("nested-if-sees-changes", "safety", "runtime", profile="leases")
def _(patch: Patch) -> None:
    """A nested If compares after the operations before it, not with the state before."""
    decide = apply._Entry._decide
    operate = apply._Entry._operate

    async def decide_outermost(self: apply._Entry, command: If) -> apply._Branch:
        holds = (await decide(self, If(command.compares))).succeeded
        return apply._Branch(holds, list(command.then if holds else command.otherwise))

    async def decide_late(self: apply._Entry, operation: Any) -> Any:
        return await operate(self, await self._decide(operation) if isinstance(operation, If) else operation)

    patch.set(apply._Entry, "_decide", decide_outermost)
    patch.set(apply._Entry, "_operate", decide_late)


@mutant("range-is-read-locally", "safety", "runtime", profile="leases")
@around(RaftKeys, "kv_range")
async def _(original: Original[Awaitable[RangeResult]], self: RaftKeys, query: Any, **options: Any) -> RangeResult:
    """A range is read without confirming the leader."""
    return await original(self, query, **options | {"consistency": ReadPolicy.STALE})


@mutant("watch-lacks-expired-keys", "safety", "runtime", profile="leases")
@around(KvPart, "key_changes")
def _(original: Original[list[KeyChange]], self: KvPart, revisions: Any) -> list[KeyChange]:
    """A watch does not report the deletion of a key that had a lease."""
    return [each for each in original(self, revisions) if each.record or not (each.previous and each.previous.lease)]


@mutant("watch-resumes-over-changes", "safety", "runtime", profile="leases")
def _(patch: Patch) -> None:
    """After a restart, a watch skips entries that changed its keys."""
    patch.set(watch_resume, "_changed_keys", lambda entry: ())
