"""Timings and counts that a node measures for its metrics: flushes, snapshots, calls to peers, read confirmations.

Measuring must not slow down writes, so there is one measurement for each operation, none for each entry. Counts only
grow, and cover the time since the node started.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable

BOUNDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the buckets, in seconds."""
UNCOUNTED_MAX = 64


class Durations:
    """A histogram of durations. For speed, ``observe`` only appends to a list; :meth:`count_new` sorts the listed
    durations into buckets."""

    __slots__ = ("_counts", "_new", "_sum_seconds", "observe")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS) + 1)
        self._sum_seconds = 0.0
        self._new: list[float] = []
        self.observe: Callable[[float], None] = self._new.append
        """Record one duration, in seconds."""

    def count_new(self) -> None:
        """Sort new durations into buckets."""
        new = self._new
        if not new:
            return
        self._sum_seconds += sum(new)
        new.sort()
        counted = 0
        for bucket, bound in enumerate(BOUNDS):
            upto = bisect_right(new, bound)
            self._counts[bucket] += upto - counted
            counted = upto
        self._counts[-1] += len(new) - counted
        new.clear()

    @property
    def counts(self) -> list[int]:
        """The number of durations in each bucket. The last bucket counts the durations above the greatest bound."""
        self.count_new()
        return self._counts

    @property
    def sum_seconds(self) -> float:
        self.count_new()
        return self._sum_seconds

    @property
    def count(self) -> int:
        return sum(self.counts)


class NodeStats:
    """All measurements since the node started."""

    def __init__(self) -> None:
        self.flush = Durations()
        """Durable log writes."""
        self.snapshot = Durations()
        """Snapshot builds."""
        self.read_index = Durations()
        """Successful read confirmations."""
        self.calls: dict[tuple[str, str], Durations] = {}
        """Answered calls, by kind and peer."""
        self.call_errors: dict[tuple[str, str], int] = {}
        self.applied_commands = 0
        """Number of state machine commands applied here."""
        self.slow_commands: Counter[str] = Counter()
        """How often a single command has blocked the event loop, by its name."""
        self.dropped_log_lines: Callable[[], int] = lambda: 0
        """Returns the number of lines that the process has dropped from its output. ``raftkit node run`` sets it."""

    def called(self, kind: str, peer: str, seconds: float, is_answered: bool) -> None:
        """Record a finished call to ``peer``."""
        key = (kind, peer)
        if not is_answered:
            self.call_errors[key] = self.call_errors.get(key, 0) + 1
            return
        found = self.calls.get(key)
        if found is None:
            found = self.calls[key] = Durations()
        found.observe(seconds)

    def count_new(self) -> None:
        """Count new durations; must run regularly, since uncounted ones use memory."""
        for durations in (self.flush, self.read_index, *self.calls.values()):
            if len(durations._new) >= UNCOUNTED_MAX:
                durations.count_new()


__all__ = ["Durations", "NodeStats"]
