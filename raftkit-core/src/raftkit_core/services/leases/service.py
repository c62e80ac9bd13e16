"""The leader's part of the leases of ``kv/1``: it times them, renews them and expires them. Never early.

Deadlines are in the leader's memory. A new leader reads the leases from its state machine, and gives each its time to
live again, up to a minute. So does a leader that was cut off or paused, because it cannot know which clients are alive.
Longer leases keep their remaining time (:mod:`.dating`); below level 6 of ``system/1`` they get all of it again.

A lease ends only by a log entry, which the leader proposes while a quorum has recently confirmed it.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from raftkit_core.errors import ForwardToLeader, LeaseNotFound, NoSpace, RaftError, WaitTimeout
from raftkit_core.kv.apply import lease_not_found
from raftkit_core.kv.base import has_records
from raftkit_core.kv.lease_timers import LeaseTimers
from raftkit_core.kv.rules import creates_lease
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.leadership import Leadership
from raftkit_core.services.leases.dating import SHORT_LEASE_MS, LeaseDating
from raftkit_core.services.leases.reads import LeaseReads
from raftkit_core.types.keys import (
    RECORDS_LEVEL,
    ExpireLeases,
    GetLease,
    Lease,
    LeaseKeys,
    LeaseStatus,
    ListLeases,
    Range,
)
from raftkit_core.types.operations import InspectLease, KeepLease
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.timeouts import until_set
from raftkit_core.util.waiting_calls import WaitingCalls

LEASE_CALL_TIMEOUT = 10.0
"""Timeout for reading a page of leases, and for one expiry entry. Both are retried."""
LEASE_POLL_SECONDS = 0.02
PAGE_LEASES = 1000


class _Term:
    """The timers of one period in which this node leads."""

    def __init__(self, leadership: Leadership, dating: LeaseDating, now: float) -> None:
        self.leadership = leadership
        self.dating = dating
        self.timers = LeaseTimers(now, self._grace, leadership._steady_seconds_at(now))
        self.ended_while_loading: set[int] | None = set()
        """The leases that have ended since the loading began, which a page may still have; None once all are loaded."""
        self.granted: set[int] = set()
        """The leases that end only by a command that names them. That of a put with ``ttl`` also ends with its key."""
        self.changed = asyncio.Event()

    @property
    def _grace(self) -> float:
        return SHORT_LEASE_MS / 1000 if self.dating.is_on else inf

    def add(self, lease: Lease, now: float) -> None:
        if lease.ttl_ms > SHORT_LEASE_MS and lease.id not in self.timers:
            # While the leases are loaded, a batch too may show one that is old, by attaching a key to it.
            if self.ended_while_loading is not None:
                now -= self.dating.age_seconds(lease.id, now)
            self.dating.add(lease.id)
        if not lease.is_implicit:
            self.granted.add(lease.id)
        self.timers.add(lease, now)

    def remove(self, lease_id: int) -> None:
        if lease_id in self.timers and self.is_long(lease_id):
            self.dating.remove(lease_id)
        self.granted.discard(lease_id)
        self.timers.remove(lease_id)

    def is_long(self, lease_id: int) -> bool:
        return self.timers.ttl_ms(lease_id) > SHORT_LEASE_MS

    def is_steady(self) -> bool:
        """Whether leases may expire now. Also gives them more time after a period in which they might not."""
        self.timers.grace = self._grace
        if (since := self.leadership.steady_since()) is not None:
            self.timers.restart_all(since, self.leadership._steady_seconds_at(since))
        return since is not None


class LeaseService:
    """The methods for operations raise ForwardToLeader if this node does not lead."""

    def __init__(self, host: ServiceHost, reads: LeaseReads, begin_dating: Callable[[Leadership], LeaseDating]) -> None:
        self._host = host
        self._reads = reads
        self._begin_dating = begin_dating
        self._term: _Term | None = None
        self._keep_alives = WaitingCalls()
        host.handle(KeepLease, self.keep, LeaseStatus, idempotent=True)
        host.handle(InspectLease, self.inspect, LeaseStatus, idempotent=True)
        if has_records(host.machine):
            host.while_leading(self._run, "leases")

    # --- operations ---------------------------------------------------------------------------------------------------

    async def keep(self, operation: KeepLease, timeout: float) -> LeaseStatus:
        """Renew a lease. Unless it may pass a slow state machine (``keep_alives``), the response waits for that. The
        holder is alive, so the lease does not expire meanwhile, and gets up to a minute even if the call fails.

        Raises: LeaseNotFound, QuorumNotEnough, WaitTimeout.
        """
        try:
            with self._keep_alives.waiting(operation.lease):
                term = await self._term_that_may_renew(operation.lease, timeout)
        finally:
            if self._term is not None and operation.lease in self._term.timers:
                self._term.timers.spare(operation.lease, self._host.now())
        term.timers.renew(operation.lease, self._host.now())
        ttl_ms = term.timers.ttl_ms(operation.lease)
        return LeaseStatus(operation.lease, ttl_ms, ttl_ms)

    async def inspect(self, operation: InspectLease, timeout: float) -> LeaseStatus:
        """Return how long a lease has left. Raises: LeaseNotFound, QuorumNotEnough, WaitTimeout."""
        lease_id = operation.lease
        began = self._host.now()
        if operation.keys:  # any unapplied write may change those
            await self._host.leadership(timeout)
        try:
            term = await self._term_with(lease_id, max(began + timeout - self._host.now(), 0.001))
        except LeaseNotFound:
            if not operation.key or self._term is None:
                raise
            term = self._term
            if not (lease_id := await self._lease_of(operation.key, term, began + timeout)):
                raise
        term.is_steady()
        now = self._host.now()
        ttl_ms = term.timers.ttl_ms(lease_id)
        remaining_ms = min(max(int((term.timers.deadline(lease_id) - now) * 1000), 0), ttl_ms)
        if not operation.keys:
            return LeaseStatus(lease_id, ttl_ms, remaining_ms)
        left = max(began + timeout - now, 0.001)
        found: LeaseKeys | None = await term.leadership.read(GetLease(lease_id, keys=True), "stale", timeout=left)
        if found is None:
            raise lease_not_found(lease_id)
        return LeaseStatus(lease_id, ttl_ms, remaining_ms, found.keys)

    async def _lease_of(self, key: str, term: _Term, deadline: float) -> int:
        """Return the lease that ``key`` has now, or 0 if it has none that lasts. The leadership is confirmed already,
        because a key may get a new lease in less time than a quorum takes to respond."""
        replaced = 0
        while (left := deadline - self._host.now()) > 0:
            records = (await term.leadership.read(Range(key, keys_only=True), "stale", timeout=left)).records
            lease_id: int = records[0].lease if records else 0
            if lease_id in (0, replaced) or lease_id in term.timers.expiring:
                break
            if lease_id in term.timers:
                return lease_id
            replaced = lease_id  # while a durable machine was reading
        return 0

    async def _term_that_may_renew(self, lease_id: int, timeout: float) -> _Term:
        """As :meth:`_term_with`, but for a long lease also wait until a renewal in the log covers this moment."""
        deadline = self._host.now() + timeout
        while True:
            term = await self._term_with(lease_id, timeout)
            if not term.is_long(lease_id) or term.dating.covers_keep_alive(lease_id):
                return term
            written = term.dating.renew(lease_id)
            await asyncio.wait([written], timeout=deadline - self._host.now())
            if written.done() and written.exception() is not None:
                await asyncio.sleep(LEASE_POLL_SECONDS)
            if (timeout := deadline - self._host.now()) <= 0:
                raise WaitTimeout(f"the leader could not store the renewal of lease {lease_id} in time")

    async def _term_with(self, lease_id: int, timeout: float) -> _Term:
        """Return the timers once it is certain that the lease exists and that no entry will expire it.

        This node first confirms that it still leads, so that no other leader can have ended the lease. If its own
        expiry of the lease may be in the log, the call waits until that is applied.
        """
        host = self._host
        deadline = host.now() + timeout
        still_leads = await self._reads.confirm(lease_id, self._is_granted, timeout)
        while still_leads():
            if not has_records(host.machine) or host.level < RECORDS_LEVEL:
                raise lease_not_found(lease_id)
            term = self._term
            if term is not None and term.leadership.is_current and term.ended_while_loading is None:
                if lease_id not in term.timers:
                    raise lease_not_found(lease_id)
                if lease_id not in term.timers.expiring:
                    return term
            if host.now() >= deadline:
                raise WaitTimeout(f"the leader could not tell within {timeout:.3g} s whether lease {lease_id} exists")
            await asyncio.sleep(LEASE_POLL_SECONDS)
        raise ForwardToLeader(f"{host.node_id} lost leadership meanwhile")

    def _is_granted(self, lease_id: int) -> bool:
        return self._term is not None and lease_id in self._term.granted

    # --- timing -------------------------------------------------------------------------------------------------------

    async def _run(self, leadership: Leadership) -> None:
        dating = self._begin_dating(leadership)
        await dating.load()
        term = self._term = _Term(leadership, dating, self._host.now())
        most = self._host.config.max_leases
        try:
            with (
                self._host.on_applied(partial(self._follow, term)),
                self._host.quota(lambda: 0 < most <= len(term.timers), creates_lease, self._too_many),
            ):
                await self._load(term)
                while True:
                    term.changed.clear()
                    await until_set(term.changed, await self._expire(term))
        finally:
            self._term = None

    def is_full(self) -> bool:
        return self._term is not None and 0 < self._host.config.max_leases <= len(self._term.timers)

    def _too_many(self) -> NoSpace:
        return NoSpace(
            f"there is no space for a new lease: the cluster has reached max_leases, {self._host.config.max_leases}",
            hint="attach many keys to one lease, revoke leases, or raise max_leases on every node",
        )

    def _follow(self, term: _Term, results: Sequence[Any]) -> None:
        """Start and stop the timers of the leases that a batch has changed."""
        if (effects := getattr(results, "effects", None)) is None or not effects.leases:
            return
        term.changed.set()
        now = self._host.now()
        for lease_id, lease in effects.leases.items():
            if lease is not None:
                term.add(lease, now)
                continue
            term.remove(lease_id)
            if term.ended_while_loading is not None:
                term.ended_while_loading.add(lease_id)

    async def _load(self, term: _Term) -> None:
        """Start timers for the leases that were granted before this period."""
        after = 0
        while self._host.level >= RECORDS_LEVEL and (
            page := await term.leadership.read(ListLeases(after, PAGE_LEASES), "stale", timeout=LEASE_CALL_TIMEOUT)
        ):
            now = self._host.now()
            after = page[-1].id
            for lease in page:
                if lease.id not in (term.ended_while_loading or ()):
                    term.add(lease, now)
            await checkpoint()
        term.ended_while_loading = None

    async def _expire(self, term: _Term) -> float | None:
        """Expire and date the leases, one entry at a time. Returns the seconds until more may be due."""
        host = self._host
        timers = term.timers
        dating = term.dating
        while len(timers) or dating.due_at < inf:
            if not term.is_steady():
                return host.config.heartbeat_interval_ms / 1000
            if timers.collect_due(host.now(), self._keep_alives):
                await checkpoint()
                continue
            seconds = dating.due_at - host.now()
            if not timers.expiring and seconds > 0:
                to_next = timers.seconds_to_next(host.now())
                return seconds if to_next is None else min(seconds, to_next)
            fitting = max((host.config.max_entry_bytes - 64) // 9, 1)
            try:
                if timers.expiring:
                    expiry = ExpireLeases(list(timers.expiring)[:fitting])
                    await term.leadership.write(expiry, timeout=LEASE_CALL_TIMEOUT)
                if seconds <= 0:
                    await dating.write()
            except RaftError:  # a restart of the job would give every lease more time
                return host.config.heartbeat_interval_ms / 1000
        return None
