"""Request timeouts that share one timer, because a timer for each request slows small requests down."""

import asyncio
from types import TracebackType

from raftkit_core.util.cancel_scope import CancelScope
from raftkit_core.util.deadlines import Deadlines


class Timeouts:
    """``with timeouts.at(due, loop):`` is like ``async with asyncio.timeout_at(due):``."""

    def __init__(self) -> None:
        self._blocks: dict[int, Timeout] = {}
        self._deadlines = Deadlines(self._expired, self._blocks)

    def at(self, due: float, loop: asyncio.AbstractEventLoop) -> Timeout:
        if due < self._deadlines.timer_at:
            self._deadlines.arm(due, loop)
        return Timeout(self._blocks, due, CancelScope(loop))

    def _expired(self, key: int) -> None:
        self._blocks.pop(key).cancel_scope.request()


class Timeout:
    def __init__(self, running: dict[int, Timeout], due: float, cancel_scope: CancelScope) -> None:
        self._running = running
        self.due = due
        self.cancel_scope = cancel_scope

    def __enter__(self) -> None:
        self._running[id(self)] = self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._running.pop(id(self), None)
        if self.cancel_scope.withdraw() and kind is asyncio.CancelledError:
            raise TimeoutError from error
