"""Requests that wait in a client until the window of their connection has free slots."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import Any, Literal

from raftkit_http.client.exchange import Answer, NotSent, QueueTimeout

Kind = Literal["writes", "reads", "posts"]
KINDS: tuple[Kind, ...] = ("writes", "reads", "posts")

SLOW_ANSWERS = 3.0
"""Responses may take this many times as long as recent ones before their node counts as silent."""
FADING = 0.9
"""Each response multiplies the longest recent response time by this factor."""


class Pending:
    """One request; ``item`` is its part of a frame. Requests of one ``group`` can share a frame: writes of one session
    (or of none), or reads of one consistency. A ``Post`` has a frame of its own. ``attempt_timeout``: how many
    seconds its node may take for the response."""

    __slots__ = ("answer", "attempt_timeout", "deadline", "group", "is_sent", "item", "kind", "size", "started")

    def __init__(
        self, kind: Kind, group: str | None, item: Any, size: int, timeout: float, attempt_timeout: float
    ) -> None:
        loop = asyncio.get_running_loop()
        self.kind = kind
        self.group = group
        self.item = item
        self.size = size
        self.started = loop.time()
        self.deadline = self.started + timeout
        self.attempt_timeout = attempt_timeout
        self.answer: asyncio.Future[Answer[Any]] = loop.create_future()
        self.is_sent = False

    def fail(self, error: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)


class WaitingRequests:
    """The requests of one kind. Their groups are served round robin, so that frames stay full with many sessions."""

    def __init__(self) -> None:
        self._groups: OrderedDict[str | None, deque[Pending]] = OrderedDict()
        self._answer_seconds = 0.0
        """The longest recent time from sending a frame to its response."""

    def __bool__(self) -> bool:
        return bool(self._groups)

    @property
    def has_ungrouped(self) -> bool:
        """Whether a write without a session is waiting."""
        return None in self._groups

    def add(self, pending: Pending) -> None:
        group = self._groups.get(pending.group)
        if group is None:
            group = self._groups[pending.group] = deque()
        group.append(pending)

    def take(self, count: int, size_bytes: int) -> list[Pending]:
        """Remove the next requests for a frame: at most ``count``, of ``size_bytes`` together."""
        taken: list[Pending] = []
        now = asyncio.get_running_loop().time()
        while self._groups and not taken:
            name, group = next(iter(self._groups.items()))
            while group and len(taken) < count:
                if self._is_over(group[0], now):
                    group.popleft()
                    continue
                size_bytes -= group[0].size
                if size_bytes < 0:
                    break
                taken.append(group.popleft())
            if not group:
                del self._groups[name]
            elif taken:
                self._groups.move_to_end(name)
            else:
                break
        return taken

    def _is_over(self, pending: Pending, now: float) -> bool:
        """Whether the request must not be sent: its caller has gone, or the response would come too late.

        In the second case the request fails here, because a write that timed out after sending would have an unknown
        outcome. A request that was queued only briefly is always sent.
        """
        left, whole = pending.deadline - now, pending.deadline - pending.started
        if left < max(0.2 * whole, min(0.5 * whole, 2 * self._answer_seconds)):
            pending.fail(QueueTimeout("earlier requests of this client took all the time"))
        return pending.answer.done()

    def timeout_for(self, pending: Pending) -> float:
        """Return the seconds that the node may take to respond. The timeout grows with recent response times, so that a
        slow node is not mistaken for a failed one."""
        return max(pending.attempt_timeout, SLOW_ANSWERS * self._answer_seconds)

    def answered(self, seconds: float) -> None:
        """Record that a frame got its response after ``seconds``."""
        self._answer_seconds = max(seconds, FADING * self._answer_seconds)

    def give_up(self, silence: float) -> None:
        """Fail the requests whose per-attempt timeout is at most ``silence``, so that they can try another node.
        ``silence`` is the number of seconds for which the connection has not opened."""
        for group in self._groups.values():
            for pending in group:
                if self.timeout_for(pending) <= silence:
                    pending.fail(NotSent("no answer in time"))

    def end(self, error: NotSent) -> None:
        """Fail all waiting requests with ``error``."""
        for group in self._groups.values():
            for pending in group:
                pending.fail(type(error)(*error.args))
        self._groups.clear()
