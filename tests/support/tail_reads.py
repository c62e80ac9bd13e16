"""Reads of the log's tail, compared with a model."""

from collections.abc import Sequence
from random import Random

from raftkit_core.runtime.log_writer import LogTail
from raftkit_core.types.entry import Entry, payload_bytes


def read_anywhere(
    tail: LogTail,
    expected: list[Entry | None],
    random: Random,
    given: list[tuple[Sequence[Entry], list[Entry]]],
    first: int = 0,
) -> None:
    """Check that the tail equals the end of the log, and add what it returns to ``given``. The tail may begin at
    ``first``."""
    start = random.randrange(len(expected) + 1)
    stop, max_bytes = random.randrange(start, len(expected) + 1) + 1, random.choice([0, 3, 1000])
    found = tail.read(start, stop, max_bytes)
    if start == len(expected) or expected[start] is None or (found is None and start < first):
        assert found is None
        return
    assert found, "it is there, and one at least is given"
    assert list(found) == expected[start : start + len(found)]
    assert start + len(found) <= max(stop, start + 1)
    assert payload_bytes(found) <= max_bytes or len(found) == 1
    given.append((found, list(found)))
