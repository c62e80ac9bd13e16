"""The end of the log that is kept in memory."""

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tail_reads import read_anywhere

from raftkit_core.runtime import log_writer
from raftkit_core.runtime.log_writer import LogTail
from raftkit_core.types.entry import NORMAL, Entries, Entry, entries_of, payload_bytes
from selftest.builders import entry, log_id


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.integers(0, 2**32))
def test_the_tail_matches_the_end_of_the_log_after_any_operations(seed: int) -> None:
    random = Random(seed)
    with pytest.MonkeyPatch.context() as patch:
        for name, limit in (("TAIL_BYTES", 40), ("TRIM_ABOVE_BYTES", 50), ("READ_ENTRIES", random.choice([3, 4096]))):
            patch.setattr(log_writer, name, limit)
        start = random.choice([0, 3])
        tail = LogTail(start)
        expected: list[Entry | None] = [None] * start
        given: list[tuple[Sequence[Entry], list[Entry]]] = []
        term, durable, first = 1, start - 1, start
        for _ in range(random.randrange(1, 40)):
            end = len(expected)
            match random.randrange(8):
                case 0 | 1 | 2:
                    payloads = [b"x" * random.randrange(12) for _ in range(random.choice([1, 1, 2, 6]))]
                    entries = Entries(log_id(term, "n1", end), term, NORMAL, payloads)
                    if random.random() < 0.5:
                        entries = entries_of(list(entries))
                    tail.append(entries)
                    given.append((entries, list(entries)))
                    expected += entries
                case 3 if end > start:
                    since = random.randrange(max(start, 1), end + 1)
                    term += 1
                    tail.truncate(since)
                    del expected[since:]
                    durable, first = min(durable, since - 1), min(first, since)
                case 4:
                    upto = random.randrange(end + 2)
                    tail.purge(upto)
                    expected[: upto + 1] = [None] * (upto + 1)
                    start = max(start, upto + 1)
                    durable, first = max(durable, upto), max(first, start)
                case 5 | 6:
                    durable = random.randrange(durable, len(expected))
                    tail.trim(durable)
                    first = max(first, durable + 1)
                case _:
                    pass
            for _ in range(4):
                read_anywhere(tail, expected, random, given, first)
            held = [each for each in expected[tail._first :] if each is not None]
            assert tail.end_bytes - tail._begin_bytes == payload_bytes(held)
        for theirs, as_it_was in given:
            assert theirs == as_it_was


def test_the_tail_returns_none_for_entries_it_does_not_hold() -> None:
    tail = LogTail(5)
    tail.append(entries_of([entry(log_id(1, "n1", index), b"x" * 10) for index in range(5, 15)]))
    assert tail.read(4, 6, 100) is None
    assert [e.index for e in tail.read(5, 8, 1000) or []] == [5, 6, 7]
    assert [e.index for e in tail.read(5, 15, 25) or []] == [5, 6]
    assert [e.index for e in tail.read(5, 15, 0) or []] == [5], "one at least"
    tail.truncate(10)
    assert tail.read(10, 11, 100) is None
    tail.purge(7)
    assert [e.index for e in tail.read(8, 20, 1000) or []] == [8, 9]
    tail.purge(20)
    tail.append(entries_of([entry(log_id(2, "n1", 21), b"y")]))
    assert [e.index for e in tail.read(21, 22, 1000) or []] == [21]
    tail.truncate(3)
    assert tail.read(3, 22, 1000) is None
