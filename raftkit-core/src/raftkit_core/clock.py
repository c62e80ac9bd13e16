"""The clock of a node, passed as an argument. The runtime reads time nowhere else."""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol


class Clock(Protocol):
    """A node's source of time."""

    def monotonic(self) -> float:
        """Seconds that never decrease. They continue while the computer sleeps, if the system supports it."""
        ...

    def wall(self) -> float:
        """Seconds since the epoch. Elections and leases never depend on this clock."""
        ...


if sys.platform == "linux":
    _monotonic = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    _monotonic = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    _monotonic = time.monotonic


class SystemClock:
    """The system's clocks. Unlike ``time.monotonic`` on Linux and macOS, they count the time asleep, so that a leader
    or a lock's holder knows after a sleep that its time is over."""

    monotonic: Callable[[], float] = staticmethod(_monotonic)
    """Bound directly to the system call, without a wrapper, because every write reads it several times."""

    def wall(self) -> float:
        return time.time()
