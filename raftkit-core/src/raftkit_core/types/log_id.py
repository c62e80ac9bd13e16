"""Log ids, and comparisons in which None is the lowest."""

import re

import msgspec

from raftkit_core.types.ids import Natural
from raftkit_core.types.vote import LeaderId

LOG_ID_PATTERN = r"^T([0-9]{1,18})-([A-Za-z0-9._-]{0,63})\.([0-9]{1,18})$"
"""A log id as text: ``T3-n4.1104`` is entry 1104, proposed by n4 in term 3."""
JUMP_MIN = 2**40
"""Size of a restore's jump if the index derived from the wall clock is too low. No cluster writes this many entries, so
an index of at least this value shows that the log has jumped."""
RESTORE_GAP = 2**19
"""A restored snapshot ends at least this far beyond the log. That tells it from entries that a log has lost."""


class LogId(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """Identity of a log entry: the leader that proposed it, and its index. Ordered by leader id, then index."""

    leader_id: LeaderId
    index: Natural

    @property
    def term(self) -> int:
        return self.leader_id.term

    def __str__(self) -> str:
        return f"{self.leader_id}.{self.index}"


def parse_log_id(text: str) -> LogId:
    """The inverse of ``str(log_id)``. Raises: ValueError."""
    found = re.fullmatch(LOG_ID_PATTERN, text)
    if found is None:
        raise ValueError(f"{text[:100]!r} is not a log id")
    return LogId(LeaderId(int(found[1]), found[2]), int(found[3]))


def log_id_lt(left: LogId | None, right: LogId | None) -> bool:
    """``left < right`` where None is lower than every log id."""
    if right is None:
        return False
    return left is None or left < right


def log_id_le(left: LogId | None, right: LogId | None) -> bool:
    """``left <= right`` where None is lower than every log id."""
    return not log_id_lt(right, left)


def max_log_id(left: LogId | None, right: LogId | None) -> LogId | None:
    """The greater of two log ids."""
    return right if log_id_lt(left, right) else left


def index_of(log_id: LogId | None) -> int:
    """Return the index of ``log_id``, or -1 for None, so that ``index_of(x) + 1`` is always the next index."""
    return -1 if log_id is None else log_id.index


def next_index(log_id: LogId | None) -> int:
    """Return the index after ``log_id``, or 0 if ``log_id`` is None."""
    return 0 if log_id is None else log_id.index + 1


__all__ = ["LogId", "index_of", "next_index"]
