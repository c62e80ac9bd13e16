"""Writes to the log when long leases were granted and renewed, so that the next leader knows their remaining time.

The dates are cluster times, which never run ahead of real time. A change of leader loses the time since the last entry,
so an idle leader writes one every ``DATING_SECONDS`` while there are long leases.
"""

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from math import inf
from typing import Any

from raftkit_core.requests.leadership import Leadership
from raftkit_core.runtime.views import LoopView
from raftkit_core.system.commands import DateLeases
from raftkit_core.system.lease_dates import STEP_DATES, LeaseDates
from raftkit_core.system.machine import LEASE_DATES_LEVEL, SYSTEM_MACHINE, system_payload
from raftkit_core.util.checkpoint import checkpoint
from raftkit_core.util.ordered_keys import OrderedKeys
from raftkit_core.util.timeouts import forget

SHORT_LEASE_MS = 60_000
"""A new leader gives every lease its time to live, but at most this much. So only longer ones need dates."""
DATING_SECONDS = 30.0
RENEWAL_AHEAD_MS = 30_000
"""A stored renewal covers the keep-alives of this time."""
DATING_TIMEOUT = 10.0
UNUSED_DATES_MAX = 1000
"""One entry deletes at most this many marks, and as many renewals."""
_ROUNDING_MS = 2
_UNMARKED = 0


class _Ids:
    """Ids in ascending order. A ``set`` of a million would block the event loop each time that it grows."""

    def __init__(self) -> None:
        self._ids = OrderedKeys[int]()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return self._ids.iterate_from(0)

    def add(self, lease_id: int) -> None:
        self.take(lease_id)
        self._ids.add(lease_id)
        self._count += 1

    def take(self, lease_id: int) -> bool:
        """Remove an id, and say whether it was there."""
        if not self._ids.reaches(lease_id):
            return False
        try:
            self._ids.remove(lease_id)
        except KeyError:
            return False
        self._count -= 1
        return True

    def take_some(self, most: int) -> tuple[int, ...]:
        return tuple(filter(self.take, list(islice(self, most))))


class LeaseDating:
    """The long leases of one period in which this node leads."""

    def __init__(self, core: LoopView, leadership: Leadership, cluster_id: str) -> None:
        self._core = core
        self._leadership = leadership
        self._cluster_id = cluster_id
        self._marks: list[int] = []
        """The marks in the log, and the one that is on its way there."""
        self._counts = Counter[int]()
        """How many long leases each mark has."""
        self._newest_id = 0
        self._renewed = _Ids()
        """The leases that exist, and may have a renewal in the log."""
        self._renewing: dict[int, asyncio.Future[Any]] = {}
        self._unused_marks = _Ids()
        self._unused_renewals = _Ids()
        self._unwritten: DateLeases | None = None
        self.due_at = inf
        """When to call :meth:`write`, once all leases are loaded."""

    async def load(self) -> None:
        """Call this first. Every date counts as unused until its lease is added."""
        for unused, times in ((self._unused_marks, self._stored.marks), (self._unused_renewals, self._stored.renewals)):
            for count, lease_id in enumerate(times, 1):
                unused.add(lease_id)
                if not count % STEP_DATES:
                    await checkpoint()
        self._marks = list(self._unused_marks)
        self._plan()

    @property
    def is_on(self) -> bool:
        return self._core.worker.system.level(SYSTEM_MACHINE) >= LEASE_DATES_LEVEL

    @property
    def _stored(self) -> LeaseDates:
        dates = self._core.worker.system.lease_dates
        return dates if dates.cluster_id == self._cluster_id else LeaseDates({})

    def _mark_of(self, lease_id: int) -> int:
        position = bisect_left(self._marks, lease_id)
        return self._marks[position] if position < len(self._marks) else _UNMARKED

    def _plan(self) -> None:
        if self.due_at == inf and (self._counts or self._unused_marks or self._unused_renewals):
            self.due_at = self._core.clock.monotonic() + DATING_SECONDS

    def add(self, lease_id: int) -> None:
        mark = self._mark_of(lease_id)
        self._counts[mark] += 1
        self._newest_id = max(self._newest_id, lease_id)
        self._unused_marks.take(mark)
        if self._unused_renewals.take(lease_id):
            self._renewed.add(lease_id)
        self._plan()

    def remove(self, lease_id: int) -> None:
        mark = self._mark_of(lease_id)
        self._counts[mark] -= 1
        if not self._counts[mark]:
            del self._counts[mark]
            if mark != _UNMARKED:
                self._unused_marks.add(mark)
        if self._renewed.take(lease_id):
            self._unused_renewals.add(lease_id)

    def age_seconds(self, lease_id: int, now: float) -> float:
        """The last acknowledged grant or keep-alive is at least this old."""
        stored = self._stored
        time_ms = self._core.engine.cluster_time_ms(now) or 0
        date_ms = stored.renewals.get(lease_id, stored.marks.get(self._mark_of(lease_id), time_ms))
        return max(time_ms - date_ms - _ROUNDING_MS, 0) / 1000

    def covers_keep_alive(self, lease_id: int) -> bool:
        """Whether every later leader will honour a keep-alive that is acknowledged now. Raises: ForwardToLeader."""
        return not self.is_on or self._stored.renewals.get(lease_id, 0) > self._leadership.cluster_time_ms()

    def renew(self, lease_id: int) -> asyncio.Future[Any]:
        """Propose a renewal, unless one is on its way. Raises: Overloaded, Fatal."""
        if lease_id not in self._renewing:
            self._renewed.add(lease_id)
            command = DateLeases(self._cluster_id, renewed=lease_id, ahead_ms=RENEWAL_AHEAD_MS)
            written = self._renewing[lease_id] = self._core.propose(system_payload(command), DATING_TIMEOUT)
            written.add_done_callback(forget)
            written.add_done_callback(lambda _: self._renewing.pop(lease_id))
        return self._renewing[lease_id]

    async def write(self) -> None:
        """Write one entry that marks new leases and deletes unused dates, or else a tick. Raises: as a write."""
        if self.is_on:
            self._unwritten = self._unwritten or self._take_changes()
            if self._unwritten is not None:
                await self._core.propose(system_payload(self._unwritten), DATING_TIMEOUT)
                self._unwritten = None
            elif self._counts:
                await self._leadership.commit_time(1000, DATING_TIMEOUT)
        if max(len(self._unused_marks), len(self._unused_renewals)) < self._fitting:
            self.due_at = inf
            self._plan()

    @property
    def _fitting(self) -> int:
        return max(min((self._core.config.max_entry_bytes - 160) // 18, UNUSED_DATES_MAX), 1)

    def _take_changes(self) -> DateLeases | None:
        marks = self._unused_marks.take_some(self._fitting)
        renewals = self._unused_renewals.take_some(self._fitting)
        for each in marks:
            del self._marks[bisect_left(self._marks, each)]
        mark = 0
        if _UNMARKED in self._counts:
            mark = self._newest_id
            self._marks.append(mark)
            self._counts[mark] = self._counts.pop(_UNMARKED)
        if not (mark or marks or renewals):
            return None
        return DateLeases(self._cluster_id, mark, unused_marks=marks, unused_renewals=renewals)
