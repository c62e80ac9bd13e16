"""Bounds a burst onto an idle log by what commands have cost before.

``backlog`` has no limit until entries have waited, and by then a burst is in the log. So every node remembers how
many entries it can apply in about a second. The window survives idle times and elections. It comes from the last two
batches, each of which is taken to cost ``fixed + commands * each`` seconds::

    window = (BURST_SECONDS + IDLE_TURNS * (storing + fixed)) / each

The second term keeps the state machine busy although each refill must first be stored by a quorum.
"""

from collections.abc import Sequence
from math import inf

from raftkit_core.runtime.overload import BACKLOG_SECONDS, IDLE_TURNS

BURST_SECONDS = 1.0
BURST_ENTRIES_MIN = 4
"""Enough to tell the cost of a command from that of a batch."""
UNEQUAL_FACTOR = 3
"""Only batches whose sizes differ by this factor show the fixed cost."""
COSTLY_SECONDS = 0.005
"""A quicker batch never narrows the window."""
FIXED_SECONDS_MAX = 3.0


class BurstWindow:
    """``last_batches`` always has the number of commands and the seconds of the last two batches."""

    def __init__(self, last_batches: Sequence[tuple[int, float]]) -> None:
        self.entries = inf
        self._last_batches = last_batches
        self._newest = last_batches[-1]
        self._fixed_seconds = 0.0
        """What a batch costs whatever its size, such as a sync."""

    def measure(self, storing_seconds: float, *, has_held: bool) -> None:
        if self._newest is self._last_batches[-1]:
            return
        self._newest = self._last_batches[-1]
        (few, few_seconds), (many, many_seconds) = sorted(self._last_batches)
        shorter = min(few_seconds, many_seconds)
        shows_fixed_cost = many >= UNEQUAL_FACTOR * few
        if shows_fixed_cost:
            at_zero_commands = (few_seconds * many - many_seconds * few) / (many - few)
            self._fixed_seconds = max(min(at_zero_commands, shorter), 0.0)
        each = (many_seconds - self._fixed_seconds) / many
        fitting = (BURST_SECONDS + IDLE_TURNS * (storing_seconds + self._fixed_seconds)) / each if each > 0 else inf

        if fitting < self.entries:
            # A single slow batch may have met a stall.
            are_both_costly = shorter > COSTLY_SECONDS + 2 * self._fixed_seconds
            # If so long a time is fixed, a small batch to find that out would use up the callers' timeouts.
            may_be_fixed = not shows_fixed_cost and BACKLOG_SECONDS < few_seconds < FIXED_SECONDS_MAX
            if are_both_costly and not may_be_fixed:
                self.entries = max(fitting, BURST_ENTRIES_MIN)
        elif 2 * many >= self.entries:
            # It widens only when it is used: a few cheap commands say nothing about the next burst.
            self.entries = fitting
        elif has_held:
            # It is used, but the state machine gets it in small batches.
            self.entries = min(fitting, 2 * self.entries)
