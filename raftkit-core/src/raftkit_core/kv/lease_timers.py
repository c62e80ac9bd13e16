"""The deadlines of the leases of ``kv/1``, as one leader counts them on its own clock."""

from bisect import bisect_right
from collections.abc import Container
from heapq import heappop, heappush
from math import inf

from raftkit_core.types.keys import MAX_EXPIRED_LEASES, Lease

STEP_LEASES = 2000
"""Maximum number of deadlines that one call of :meth:`LeaseTimers.collect_due` looks at."""


class LeaseTimers:
    """When each lease may expire. Times are in seconds."""

    def __init__(self, now: float, grace: float = inf, steady_seconds: float = 0.0) -> None:
        self._timers: dict[int, tuple[float, int]] = {}
        """For each lease, when it was last renewed, and its time to live in milliseconds."""
        self._order: list[tuple[float, int]] = []
        """A heap of ``(deadline, lease id)``. A renewal does not update it, so the real deadline may be later."""
        self._former_order: list[tuple[float, int]] = []
        """The rest of an earlier heap, whose living leases move to ``_order`` in steps."""
        self.grace = grace
        """How much of its time to live a lease gets again when its holder may have been unable to renew it."""
        self._restarts: list[tuple[float, float]] = []
        """The last restarts, each with the seconds for which the leader could be reached until then."""
        self._fully_restarted_at = -inf
        """The last restart without a limit by ``grace``."""
        self.restart_all(now, steady_seconds)
        self.expiring: dict[int, None] = {}
        """The leases whose expiry may be in the log. They must not be renewed."""

    def __len__(self) -> int:
        return len(self._timers)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._timers

    def add(self, lease: Lease, now: float) -> None:
        """Start the timer of ``lease``, unless it has one."""
        if lease.id not in self._timers:
            self._timers[lease.id] = now, lease.ttl_ms
            heappush(self._order, (now + lease.ttl_ms / 1000, lease.id))

    def remove(self, lease_id: int) -> None:
        self._timers.pop(lease_id, None)
        self.expiring.pop(lease_id, None)

    def renew(self, lease_id: int, now: float) -> None:
        self._timers[lease_id] = now, self.ttl_ms(lease_id)

    def spare(self, lease_id: int, now: float) -> None:
        """As :meth:`renew`, but for at most ``grace``."""
        renewed_at, ttl_ms = self._timers[lease_id]
        self._timers[lease_id] = max(renewed_at, now - max(ttl_ms / 1000 - self.grace, 0)), ttl_ms

    def restart_all(self, since: float, steady_seconds: float = 0.0) -> None:
        """Give every lease its time to live from ``since`` on, but at most its rest of ``grace``. None loses time."""
        restarts = self._restarts
        if not restarts or since > restarts[-1][0]:
            restarts.append((since, steady_seconds))
            while len(restarts) > 1 and (self.grace == inf or steady_seconds - restarts[1][1] >= self.grace):
                del restarts[0]
        if self.grace == inf:
            self._fully_restarted_at = restarts[-1][0]

    def ttl_ms(self, lease_id: int) -> int:
        return self._timers[lease_id][1]

    def deadline(self, lease_id: int) -> float:
        """``grace`` begins at the first restart that prolongs the lease since its renewal, and runs while the leader
        can be reached. If each restart began it again, regular stalls would keep a lease for ever."""
        renewed_at, ttl_ms = self._timers[lease_id]
        ttl = ttl_ms / 1000
        own = max(renewed_at, self._fully_restarted_at) + ttl
        extra = min(ttl, self.grace)
        restarted_at, steady_seconds = self._restarts[-1]
        if restarted_at <= own - extra:
            return own
        _, steady_at_first = self._restarts[bisect_right(self._restarts, (own - extra, inf))]
        return max(own, restarted_at + min(extra, self.grace - (steady_seconds - steady_at_first)))

    def seconds_to_next(self, now: float) -> float | None:
        """No lease is due before this time has passed; None if there is no lease."""
        return self._order[0][0] - now if self._timers and self._order else None

    def collect_due(self, now: float, kept: Container[int] = ()) -> bool:
        """Add leases whose time is over to ``expiring``, up to as many as one entry may expire. Those in ``kept`` are
        spared instead. Returns whether another call could add more."""
        if not self._former_order and len(self._order) > 2 * len(self._timers) + STEP_LEASES:
            # Drop revoked leases, which would otherwise stay in memory until their deadline.
            self._former_order, self._order = self._order, []
        heap = self._order
        if self._former_order:
            for each in self._former_order[-STEP_LEASES:]:
                if each[1] in self._timers:
                    heappush(heap, each)
            del self._former_order[-STEP_LEASES:]
            return True
        for _ in range(STEP_LEASES):
            if not heap or heap[0][0] > now or len(self.expiring) >= MAX_EXPIRED_LEASES:
                return False
            _, lease_id = heappop(heap)
            if lease_id not in self._timers:
                continue
            if lease_id in kept:
                self.spare(lease_id, now)
            if (deadline := self.deadline(lease_id)) > now:
                heappush(heap, (deadline, lease_id))
            else:
                self.expiring[lease_id] = None
        return True
