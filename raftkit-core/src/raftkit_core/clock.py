"""The clock of a node, passed as an argument. The runtime reads time nowhere else."""

from __future__ import annotations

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


_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", None)


class SystemClock:
    """The system's clocks. Uses ``CLOCK_BOOTTIME`` if available, so that a leader knows after a sleep that its lease is
    over."""

    monotonic: Callable[[], float] = (
        staticmethod(time.monotonic) if _BOOTTIME is None else staticmethod(partial(time.clock_gettime, _BOOTTIME))
    )
    """Bound directly to the system call, without a wrapper, because every write reads it several times."""

    def wall(self) -> float:
        return time.time()


__all__ = ["SystemClock"]
