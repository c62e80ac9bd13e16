"""A node's part of ``retry_writes``; ``sessions/retried_writes.py`` has the rules."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from typing import Any

from raftkit_core.errors import QuorumNotEnough, RaftError
from raftkit_core.requests.forwarding import FORWARD_RETRY_SECONDS, Forwarder
from raftkit_core.requests.writes import Writes
from raftkit_core.runtime.held_writes import overloaded
from raftkit_core.runtime.inbox import MAX_JOINED
from raftkit_core.runtime.overload import EMBEDDED, current_caller
from raftkit_core.runtime.views import StateView
from raftkit_core.sessions.client import session_ttl_ms, this_process
from raftkit_core.sessions.retried_writes import (
    EXTRA_TTL_SECONDS_MAX,
    SESSION_CLOSE_SECONDS,
    OwnSession,
    RetriedWritesBase,
)
from raftkit_core.sessions.retry import Attempts
from raftkit_core.types.operations import CloseSession, OpenSession, SessionOpened
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.types.session import SessionSerial
from raftkit_core.util.timeouts import checked_timeout

WRITES_POLL_SECONDS = 0.01


class _NodeSession(OwnSession):
    def __init__(
        self, core: StateView, forwarder: Forwarder, writes: Writes, opened: SessionOpened, sent_at: float
    ) -> None:
        drift = core.config.max_clock_drift
        super().__init__(opened.session, opened.ttl_ms, sent_at=sent_at, max_clock_drift=drift, clock=core.clock)
        self._forwarder = forwarder
        self._writes = writes

    @property
    def has_tasks(self) -> bool:
        return not self._keeping.done()

    async def close_after_its_writes(self) -> None:
        """A write that is still running after a short wait may need the session, which is then left to expire."""
        now = asyncio.get_running_loop().time
        deadline = now() + SESSION_CLOSE_SECONDS
        while self._serials.ahead and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(WRITES_POLL_SECONDS)
        if not self._serials.ahead:
            await self.close()

    def _write_once(
        self, command: Any, once: Callable[[], SessionSerial], timeout: float, attempts: Attempts
    ) -> Awaitable[ClientWriteResponse]:
        return self._writes.write_once(command, once, timeout, attempts)

    async def _send_keep_alive(self, timeout: float) -> None:
        raise AssertionError("writes renew this session")

    async def _send_close(self, timeout: float) -> None:
        await self._forwarder.call(CloseSession(self.ref), timeout)


class RetriedWrites(RetriedWritesBase[_NodeSession, ClientWriteResponse]):
    """Sends the writes of the program around a node. ``start`` is the random name of this process.

    A node has no timeout of its own, and a cluster has few nodes, so these sessions get the longest time to live.
    """

    def __init__(self, core: StateView, forwarder: Forwarder, writes: Writes, start: str) -> None:
        super().__init__(lambda command, timeout: writes.write(command, None, timeout), EXTRA_TTL_SECONDS_MAX)
        self._core = core
        self._forwarder = forwarder
        self._writes = writes
        self._nonces = (f"{start}/{number}" for number in count())
        self._sessions: list[_NodeSession] = []
        self._is_closed = False

    @property
    def serves_caller(self) -> bool:
        """False while the node's server handles a request. A remote client decides itself whether to retry."""
        return current_caller.get() is EMBEDDED

    def write_one(self, command: Any, timeout: float | None) -> Awaitable[ClientWriteResponse]:
        seconds = checked_timeout(timeout)
        self._core.check_running()
        return self.write(command, seconds)

    async def write_many(self, commands: Sequence[Any], timeout: float | None) -> list[ClientWriteResponse | RaftError]:
        """The commands begin in portions. If all waited for the session's window, later ones could overtake."""
        deadline = self._now() + checked_timeout(timeout)
        commands = list(commands)
        self._core.check_running()
        results: list[ClientWriteResponse | RaftError] = []
        for start in range(0, len(commands), MAX_JOINED):
            portion = commands[start : start + MAX_JOINED]
            left = deadline - self._now()
            if start and left <= 0:
                results += [overloaded() for _ in portion]
            else:
                results += await asyncio.gather(*(self._outcome(command, left) for command in portion))
        return results

    async def close(self) -> None:
        """Close the sessions if that is quick. Later writes go without one."""
        self._is_closed = True
        await super().close()
        for session in self._sessions:
            if self._core.fatal is None and self._core.engine.known_leader is not None:
                await session.close_after_its_writes()
            await session.abandon()

    async def _outcome(self, command: Any, timeout: float) -> ClientWriteResponse | RaftError:
        try:
            return await self.write(command, timeout)
        except RaftError as error:
            return error

    async def _open_session(self, ttl: float, timeout: float) -> _NodeSession:
        sent_at = self._core.clock.monotonic()
        opening = OpenSession(session_ttl_ms(ttl), nonce=next(self._nonces), owner=this_process())
        opened: SessionOpened = await self._forwarder.call(opening, timeout)
        session = _NodeSession(self._core, self._forwarder, self._writes, opened, sent_at)
        self._sessions = [*(each for each in self._sessions if each.has_tasks), session]
        return session

    def _not_sent(self, message: str) -> RaftError:
        if not self._core.engine.effective.configs:
            return self._core.contact.no_cluster()
        return QuorumNotEnough(message, hint="start the missing nodes, or look at: raftkit status")

    def _is_running(self) -> bool:
        return not self._is_closed and self._core.fatal is None

    def _may_open_again(self, seconds_left: float) -> bool:
        return seconds_left > 2 * FORWARD_RETRY_SECONDS
