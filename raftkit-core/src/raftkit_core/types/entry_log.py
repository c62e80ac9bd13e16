"""A compact in-memory log. Consecutive entries of one leader and kind form a *run*, which is stored as one sequence of
payloads and one of times instead of one object per entry."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from itertools import accumulate, chain, islice, repeat
from math import inf
from operator import attrgetter, eq
from typing import Any, overload

from raftkit_core.types.entry import Entries, Entry, MixedEntries, entries_of, times_of
from raftkit_core.types.log_id import LogId

RUN_ENTRIES = 4096
"""Small batches are merged into one list (a run) only until it has this many entries, because removing entries from the
front of a list shifts all the others."""
SHARED_ENTRIES = 64
"""A batch of at least this many entries is stored without copying."""

FRESH_BATCHES = 64
"""Appended batches wait in a list before they are merged into runs. They are merged at the latest when this many are
waiting."""
FEW_BATCHES = 4
"""Up to this many pending batches are merged one by one, which is faster than in bulk."""
_index = attrgetter("log_id.index")
_kind = attrgetter("kind")
_leader_id = attrgetter("log_id.leader_id")
_payload = attrgetter("payload")
_payloads = attrgetter("payloads")
_run_position = attrgetter("first.leader_id", "first.index", "kind")
_time_ms = attrgetter("time_ms")


class _Run:
    """Entries of one leader and kind with consecutive indexes, to which more can be added."""

    __slots__ = ("first", "kind", "payloads", "times")

    def __init__(self, first: LogId, kind: int, payloads: list[bytes], times: list[int]) -> None:
        self.first = first
        self.kind = kind
        self.payloads = payloads
        self.times = times

    def part(self, start: int, stop: int) -> Entries:
        times = self.times[start:stop]
        first = LogId(self.first.leader_id, self.first.index + start)
        return Entries(first, times[-1], self.kind, self.payloads[start:stop], times)


def joined(entries: Sequence[Entries]) -> Entries:
    """Join consecutive ``entries``."""
    return entries[0] if len(entries) == 1 else _joined(entries, 0, sum(map(len, entries)))


def _joined(runs: Sequence[_Run | Entries], start: int, count: int) -> Entries:
    """Return ``count`` entries from the consecutive batches ``runs`` as one batch, starting at offset ``start`` in the
    first batch."""
    stop = start + count
    first, kind = runs[0].first, runs[0].kind
    next_index = first.index
    for run in runs:
        if (
            isinstance(run, MixedEntries)
            or run.first.index != next_index
            or run.kind != kind
            or run.first.leader_id != first.leader_id
        ):
            return entries_of(list(islice(chain.from_iterable(map(_all_of, runs)), start, stop)))
        next_index += len(run.payloads)
    payloads = tuple(islice(chain.from_iterable([run.payloads for run in runs]), start, stop))
    times = tuple(islice(chain.from_iterable(map(_times_of, runs)), start, stop))
    return Entries(LogId(first.leader_id, first.index + start), times[-1], kind, payloads, times)


def _all_of(run: _Run | Entries) -> Entries:
    return run if type(run) is Entries else run.part(0, len(run.payloads))


def _times_of(run: _Run | Entries) -> Iterable[int]:
    return times_of(run) if isinstance(run, Entries) else run.times


class EntryLog(MutableSequence[Entry]):
    """A list of log entries that stores only two references per entry: its payload and its time. Appending, removing at
    either end and reading a slice are fast; every other change copies the whole list.

    A slice is an :class:`Entries`, or a list if it is empty.
    """

    __slots__ = ("_begin", "_end", "_fresh", "_next_index", "_runs", "_starts")

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self._runs: list[_Run | Entries] = []
        self._starts: list[int] = []
        """For each batch in ``_runs``, the position of its first entry. Positions also count entries that were removed
        from the front."""
        self._fresh: list[Sequence[Entry]] = []
        """Newly appended batches. They are merged into ``_runs`` on the next read, or when there are many."""
        self._begin = 0
        self._end = 0
        """``_begin`` is the position of the first entry, and ``_end`` is the position after the last entry.
        ``_next_index`` is the log index after the last entry."""
        self._next_index = 0
        self.extend(entries)

    def __len__(self) -> int:
        if self._fresh:
            self._settle()
        return self._end - self._begin

    def last_index(self) -> int:
        """The index of the last entry; -1 if there is none."""
        if self._fresh:
            last = self._fresh[-1]
            return last.last.index if type(last) is Entries else last[-1].log_id.index
        return self._next_index - 1 if self._end > self._begin else -1

    def newest(self) -> Entries | None:
        """Return the batch appended last, which is read most often; None if it was already merged with earlier
        batches."""
        newest = self._fresh[-1] if self._fresh else None
        return newest if isinstance(newest, Entries) else None

    # --- reading ----------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Entry]:
        self._settle()
        for run in self._runs:
            yield from _all_of(run)

    @overload
    def __getitem__(self, at: int) -> Entry: ...

    @overload
    def __getitem__(self, at: slice) -> MutableSequence[Entry]: ...

    def __getitem__(self, at: int | slice) -> Entry | Sequence[Entry]:
        if isinstance(at, slice):
            start, stop, step = at.indices(len(self))
            return list(self)[at] if step != 1 else self.part(start, stop) if start < stop else []
        offset = at if at >= 0 else at + len(self)
        if not 0 <= offset < len(self):
            raise IndexError(at)
        return self.part(offset, offset + 1)[0]

    def part(self, start: int, stop: int) -> Entries:
        """The slice ``[start, stop)``, which must not be empty or go beyond the end."""
        if self._fresh:
            self._settle()
        starts = self._starts
        start += self._begin
        stop += self._begin
        number = bisect_right(starts, start) - 1
        run, before = self._runs[number], starts[number]
        if number + 1 == len(starts) or stop <= starts[number + 1]:
            return run.part(start - before, stop - before)
        return _joined(self._runs[number : bisect_left(starts, stop)], start - before, stop - start)

    def head(self, count: int, enough_bytes: float = inf) -> tuple[int, int]:
        """Return the entry count and payload size of the shortest prefix that has at least ``enough_bytes`` of payload.
        The prefix is limited to ``count`` entries."""
        self._settle()
        found = size_bytes = 0
        for run in self._runs:
            if found >= count or size_bytes >= enough_bytes:
                break
            length = len(run.payloads)
            run_bytes = run.size_bytes if isinstance(run, Entries) else sum(map(len, run.payloads))
            if found + length > count or size_bytes + run_bytes > enough_bytes:
                sizes = list(accumulate(map(len, run.payloads)))
                length = min(bisect_left(sizes, enough_bytes - size_bytes) + 1, count - found)
                run_bytes = sizes[length - 1]
            found += length
            size_bytes += run_bytes
        return found, size_bytes

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, EntryLog | Entries | list):
            return NotImplemented
        return len(self) == len(other) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(list(self))

    def __copy__(self) -> EntryLog:
        return EntryLog(self)

    # --- changing ---------------------------------------------------------------------------------------------------

    def extend(self, entries: Iterable[Entry]) -> None:
        """Append ``entries``, which must not change afterwards."""
        if type(entries) is not Entries:
            if type(entries) is not list:
                entries = list(entries)
            if not entries:
                return
        if len(self._fresh) >= FRESH_BATCHES:
            self._settle()
        self._fresh.append(entries)

    def append(self, entry: Entry) -> None:
        self.extend([entry])

    def _settle(self) -> None:
        """Move the newly appended batches into ``_runs``, merging small consecutive batches of one leader and kind."""
        fresh, self._fresh = self._fresh, []
        if len(fresh) > FEW_BATCHES and self._add_singles(fresh):
            return
        plain: list[Entry] = []
        for entries in fresh:
            if type(entries) is Entries:
                if plain:
                    self._settle_plain(plain)
                    plain = []
                if len(entries.payloads) >= SHARED_ENTRIES:
                    self._begin_run(entries)
                else:
                    self._add(entries.first, entries.kind, entries.payloads, times_of(entries))
            else:
                plain += entries
        self._settle_plain(plain)

    def _add_singles(self, batches: Sequence[Any]) -> bool:
        """Add ``batches`` in one operation if each has a single entry and all are consecutive and of one leader and
        kind, as with sequential writes. Return whether they were added."""
        if set(map(type, batches)) != {Entries} or set(map(len, map(_payloads, batches))) != {1}:
            return False
        first, kind = batches[0].first, batches[0].kind
        payloads = list(chain.from_iterable(map(_payloads, batches)))
        run = zip(repeat(first.leader_id), range(first.index, first.index + len(payloads)), repeat(kind))
        if not all(map(eq, map(_run_position, batches), run, strict=False)):
            return False
        self._add(first, kind, payloads, map(_time_ms, batches))
        return True

    def _settle_plain(self, entries: list[Entry]) -> None:
        if not entries:
            return
        first, last = entries[0], entries[-1]
        indexes = range(first.log_id.index, last.log_id.index + 1)
        if (
            len(indexes) == len(entries)
            and all(map(eq, map(_index, entries), indexes, strict=False))
            and all(map(eq, map(_kind, entries), repeat(first.kind)))
            and all(map(eq, map(_leader_id, entries), repeat(first.log_id.leader_id)))
        ):
            self._add(first.log_id, first.kind, list(map(_payload, entries)), map(_time_ms, entries))
            return
        for entry in entries:
            self._add(entry.log_id, entry.kind, [entry.payload], (entry.time_ms,))

    def _add(self, first: LogId, kind: int, payloads: Sequence[bytes], times: Iterable[int]) -> None:
        """Append entries to the last stored batch if they directly follow it, have its leader and kind, and it can
        still grow. Otherwise start a new batch."""
        last = self._runs[-1] if self._runs else None
        if (
            type(last) is not _Run
            or first.index != self._next_index
            or kind != last.kind
            or len(last.payloads) >= RUN_ENTRIES
            or first.leader_id != last.first.leader_id
        ):
            self._begin_run(_Run(first, kind, [*payloads], [*times]))
            return
        last.payloads += payloads
        last.times += times
        self._end += len(payloads)
        self._next_index += len(payloads)

    def _begin_run(self, run: _Run | Entries) -> None:
        self._runs.append(run)
        self._starts.append(self._end)
        self._end += len(run.payloads)
        self._next_index = run.first.index + len(run.payloads)

    def __delitem__(self, at: int | slice) -> None:
        self._settle()
        if isinstance(at, slice):
            start, stop, step = at.indices(len(self))
            if step == 1 and start >= stop:
                return
            if step == 1 and stop == len(self):
                self._cut_behind(self._begin + start)
                return
            if step == 1 and start == 0:
                self._cut_before(self._begin + stop)
                return
        entries = list(self)
        del entries[at]
        self._replace(entries)

    def _cut_behind(self, end: int) -> None:
        """Remove everything from position ``end`` on."""
        starts, runs = self._starts, self._runs
        while starts and starts[-1] >= end:
            starts.pop()
            runs.pop()
        self._end = end
        if runs:
            last = runs[-1]
            left = end - starts[-1]
            if type(last) is _Run:
                del last.payloads[left:]
                del last.times[left:]
            elif left < len(last.payloads):
                runs[-1] = last.part(0, left)
            self._next_index = last.first.index + left

    def _cut_before(self, begin: int) -> None:
        """Remove everything before position ``begin``; at least one entry must remain."""
        starts, runs = self._starts, self._runs
        number = bisect_right(starts, begin) - 1
        del starts[:number]
        del runs[:number]
        first = runs[0]
        left = begin - starts[0]
        if type(first) is _Run:
            del first.payloads[:left]
            del first.times[:left]
            first.first = LogId(first.first.leader_id, first.first.index + left)
        elif left:
            runs[0] = first.part(left, len(first.payloads))
        self._begin = starts[0] = begin

    @overload
    def __setitem__(self, at: int, value: Entry) -> None: ...

    @overload
    def __setitem__(self, at: slice, value: Iterable[Entry]) -> None: ...

    def __setitem__(self, at: int | slice, value: Entry | Iterable[Entry]) -> None:
        entries = list(self)
        entries[at] = value  # type: ignore[index, assignment]
        self._replace(entries)

    def insert(self, at: int, value: Entry) -> None:
        entries = list(self)
        entries.insert(at, value)
        self._replace(entries)

    def _replace(self, entries: list[Entry]) -> None:
        self._runs.clear()
        self._starts.clear()
        self._begin = self._end = 0
        self.extend(entries)
