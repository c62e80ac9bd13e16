"""The estimate of a disk's speed leaves out what would slow a write on any disk."""

import pytest

from raftkit_core.runtime.disk_speed import SAMPLE_WRITE_BYTES, SAMPLES, SAMPLES_EXPIRE_SECONDS, DiskSpeed
from raftkit_core.runtime.stats import Durations


def after(times, *, size_bytes=100, loop_delay=0.0, count=1):
    writes = Durations()
    disk = DiskSpeed(writes)
    for second, seconds in enumerate(times):
        for _ in range(count):
            writes.observe(seconds)
        disk.loop_was_late(loop_delay)
        disk.sample(second, (second + 1) * size_bytes, is_disturbed=False)
    return disk


def test_too_few_writes_say_nothing():
    disk = after([1.0] * (SAMPLES - 1))
    assert (disk.mean, disk.usual_minimum) == (None, None)


@pytest.mark.parametrize(("slow", "minimum"), [(1, 0.0), (11, 0.0), (12, 1.0)])
def test_the_usual_minimum_is_high_only_if_three_quarters_are_slow(slow, minimum):
    disk = after([0.0] * SAMPLES + [1.0] * slow)
    assert (disk.mean, disk.usual_minimum) == (slow / SAMPLES, minimum)


def test_a_burst_of_large_writes_is_no_slow_disk():
    assert after([0.2] * SAMPLES, size_bytes=4 * SAMPLE_WRITE_BYTES).usual_minimum == pytest.approx(0.05)


def test_a_busy_event_loop_is_no_slow_disk():
    disk = after([0.21] * SAMPLES, loop_delay=0.2)
    assert disk.usual_minimum == pytest.approx(0.01)
    assert disk.mean == pytest.approx(0.21), "nor is it a fast one"


def test_one_stall_of_the_loop_delays_only_one_write():
    assert after([0.15] * SAMPLES, loop_delay=0.06, count=6).usual_minimum == pytest.approx(0.14)


@pytest.mark.parametrize(("idle_seconds", "mean"), [(SAMPLES_EXPIRE_SECONDS, 1.0), (SAMPLES_EXPIRE_SECONDS + 1, None)])
def test_old_samples_are_forgotten(idle_seconds, mean):
    disk = after([1.0] * SAMPLES)
    disk.sample(disk.sampled_at + idle_seconds, 0, is_disturbed=False)
    assert disk.mean == mean
