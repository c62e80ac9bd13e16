"""Estimates how long this node's disk needs for a log write, so that nodes can compare their disks.

It takes one sample in each second with writes. The samples leave out what slows a write on any disk: its size, and a
snapshot. A busy event loop notices the end of a write late, by an unknown part of its delays. So there are two
estimates, and each errs on the side that transfers no leadership.
"""

from collections import deque
from typing import NamedTuple

from raftkit_core.runtime.stats import Durations

SAMPLES = 16
SAMPLES_EXPIRE_SECONDS = 300.0
"""After so long without a write, the samples say nothing about the disk any more."""
SAMPLE_WRITE_BYTES = 1024 * 1024
"""A larger write counts as several."""


class _Sample(NamedTuple):
    """The seconds of a write, with none of the loop's delays taken off, and with all of them."""

    most: float
    least: float


class DiskSpeed:
    """Follows the durations of the log's ``writes``. Both estimates are in seconds, and None while unknown."""

    def __init__(self, writes: Durations) -> None:
        self._writes = writes
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES)
        self.sampled_at = float("-inf")
        self._count = 0
        self._sum_seconds = 0.0
        self._appended_bytes = 0
        self._loop_delay = 0.0

    def loop_was_late(self, seconds: float) -> None:
        self._loop_delay += max(seconds, 0.0)

    def sample(self, now: float, appended_bytes: int, *, is_disturbed: bool) -> None:
        """Take the writes since the last call as one sample. ``appended_bytes`` is the total since the start."""
        if now - self.sampled_at > SAMPLES_EXPIRE_SECONDS:
            self._samples.clear()
        count = self._writes.count
        sum_seconds = self._writes.sum_seconds
        if count > self._count and not is_disturbed:
            writes = max(count - self._count, (appended_bytes - self._appended_bytes) / SAMPLE_WRITE_BYTES)
            seconds = sum_seconds - self._sum_seconds
            self._samples.append(_Sample(seconds / writes, max(0.0, seconds - self._loop_delay) / writes))
            self.sampled_at = now
        self._count = count
        self._sum_seconds = sum_seconds
        self._appended_bytes = appended_bytes
        self._loop_delay = 0.0

    @property
    def mean(self) -> float | None:
        """The mean time of a write. It is low only if hardly any write was slow."""
        return sum(each.most for each in self._samples) / SAMPLES if len(self._samples) == SAMPLES else None

    @property
    def usual_minimum(self) -> float | None:
        """The time that three quarters of the samples reach. It is high only if most writes were slow."""
        return sorted(each.least for each in self._samples)[SAMPLES // 4] if len(self._samples) == SAMPLES else None
