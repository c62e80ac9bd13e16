"""What the queues of an overloaded node share. Each refuses a request before it begins, if its result would be late.

- ``held_writes.py``: writes wait on the leader until ``backlog.py`` has room for them in the log.
- ``services/forward_window.py``: writes wait on a follower until the link to the leader has room.
- ``services/query_queue.py``: slow queries wait for the event loop or the state machine.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

NOTICED_SECONDS = 0.15
"""A shorter wait is not a sign of overload."""
OVERLOAD_LASTS_SECONDS = 10.0
"""An overload is over when no request has failed for this long."""
RESPONSE_SECONDS = 0.25
"""The time that a refusal is given to reach its caller, who could not tell the outcome without it."""

caller_has_left: ContextVar[Callable[[], bool]] = ContextVar("caller_has_left", default=lambda: False)
"""A server sets this to a function that says whether the client has closed its connection."""


@dataclass(slots=True)
class QueueCounts:
    waiting: int = 0
    refused: int = 0


class Queues(NamedTuple):
    """The names of the fields are values of a metric's label."""

    writes: QueueCounts
    forwarded: QueueCounts
    queries: QueueCounts


def longest_wait(timeout: float, work_seconds: float) -> float:
    """How long a request may wait in a queue, if it will probably take ``work_seconds`` afterwards."""
    return timeout - min(1.25 * work_seconds + min(timeout / 4, RESPONSE_SECONDS), timeout / 2)


class LastDelay:
    """How long a step took when it was last slow."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._ended_at = float("-inf")

    def note(self, seconds: float, now: float) -> None:
        if seconds > NOTICED_SECONDS and (seconds > self._seconds or now - self._ended_at > self._seconds):
            self._seconds = seconds
            self._ended_at = now

    def since(self, time: float) -> float:
        """That duration if it has ended after ``time``, else 0."""
        return self._seconds if self._ended_at >= time else 0.0
