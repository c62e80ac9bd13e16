"""The estimated size of the log after an index."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkit_core.engine.log_sizes import PRECISION, LogSizes


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(0, 5000), min_size=1, max_size=600), st.integers(0, 599))
def test_the_size_after_an_index_is_exact_to_a_fraction_of_the_log(sizes: list[int], purged: int) -> None:
    marks = LogSizes()
    for index, size in enumerate(sizes):
        marks.append(index, size)
    purged = min(purged, len(sizes) - 1)
    marks.purge(purged, is_all=purged == len(sizes) - 1)
    for index in range(purged, len(sizes)):
        exact = sum(sizes[index + 1 :])
        assert exact <= marks.after(index) <= exact + sum(sizes) // PRECISION


@pytest.mark.slow
def test_a_log_of_a_million_entries_needs_few_size_checkpoints() -> None:
    marks = LogSizes()
    for index in range(1_000_000):
        marks.append(index, 100)
    assert len(marks) < 20 * PRECISION
    for index in range(1_000_000, 1_100_000):
        marks.purge(index - 10_000, is_all=False)
        marks.append(index, 100)
    assert len(marks) < 20 * PRECISION


def test_truncated_bytes_stay_in_the_estimate_until_a_purge() -> None:
    marks = LogSizes()
    for index in range(10):
        marks.append(index, 1)
    marks.truncate(5)
    marks.append(5, 1)
    assert (marks.after(3), marks.after(4), marks.after(5)) == (7, 6, 0)
    marks.purge(5, is_all=True)
    assert marks.after(5) == marks.held == 0


def test_an_empty_log_continues_after_the_purged_index() -> None:
    marks = LogSizes(purged=7)
    marks.append(8, 3)
    marks.purge(100, is_all=True)
    marks.append(101, 5)
    assert (marks.after(100), marks.after(101)) == (5, 0)
