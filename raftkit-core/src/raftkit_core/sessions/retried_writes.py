"""The option ``retry_writes``: a client or node writes in a session that it opens, replaces and closes by itself.

A write changes its session only if it certainly had no effect there. It is sent without a session only if the cluster
refuses one, never because the cluster is slow. Callers get no error that concerns the session.

The first write opens the session, and waits for it until its timeout; if that fails, the outcome is ``not_applied``.
Later writes renew the session, so it needs no keep-alives. The cluster may forget the results of a burst of writes
within 2 seconds after it. An idle session is closed, and the next write opens another. These sessions show in
``raftkit session list``, and count towards the same limit as those of locks.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Protocol

from raftkit_core.errors import (
    AccessDenied,
    Fatal,
    NeedsRejoin,
    OutcomeUnknown,
    RaftError,
    ResultForgotten,
    SerialReused,
    SessionExpired,
    SessionFull,
    from_info,
    to_info,
)
from raftkit_core.sessions.client import ClientSession
from raftkit_core.sessions.retry import Attempts
from raftkit_core.types.session import SessionSerial

log = logging.getLogger("raftkit")


SESSION_FRESH_SECONDS = 10.0
"""A session takes new writes for this long after its last renewal."""
EXTRA_TTL_SECONDS_MAX = 60.0
"""The cluster keeps the session longer by the usual timeout, but by at most this. It need not be longer than an
outage of the cluster, because a new leader gives every session its full time to live."""
LOOK_SECONDS = 1.0
"""The interval at which a session checks whether it is still needed."""
SESSION_RETRY_SECONDS = 1.0
"""After the cluster has refused a session, writes go without one for this long."""
SESSION_CLOSE_SECONDS = 0.5


class Begun(Protocol):
    """A write whose first try was made in its caller's thread."""

    @property
    def began(self) -> float: ...

    def resume(self, command: Any, timeout: float) -> Awaitable[Any]: ...


class RetriedWritesBase[SessionT: OwnSession, ResultT](ABC):
    """Sends the writes of a client or node, which must close it. ``write_plain`` writes without a session.
    ``usual_timeout`` is the time that the retries of a write should have."""

    def __init__(self, write_plain: Callable[[Any, float], Awaitable[ResultT]], usual_timeout: float) -> None:
        self._write_plain = write_plain
        self._ttl = SESSION_FRESH_SECONDS + min(usual_timeout, EXTRA_TTL_SECONDS_MAX)
        self._now = asyncio.get_running_loop().time
        self._session: SessionT | None = None
        self._opening: asyncio.Task[RaftError | None] | None = None
        self._refused_until = -inf
        self._has_warned = False

    @abstractmethod
    async def _open_session(self, ttl: float, timeout: float) -> SessionT: ...

    @abstractmethod
    def _not_sent(self, message: str) -> RaftError:
        """The error of a write that has waited in vain for its session. Its outcome is ``not_applied``."""

    @abstractmethod
    def _is_running(self) -> bool:
        """False once the owner is closing, so that new writes go without a session. Raises if they must fail."""

    @abstractmethod
    def _may_open_again(self, seconds_left: float) -> bool:
        """Whether another request for a session is worth it, after the cluster was not available."""

    async def write(self, command: Any, timeout: float, begun: Begun | None = None) -> ResultT:
        """Write ``command`` so that it takes effect once. Raises: as a write without a session."""
        deadline = (begun.began if begun else self._now()) + timeout
        refusal: RaftError | None = None
        while refusal is None:
            if begun is not None:
                writing = begun.resume(command, timeout)
            elif (session := await self._fresh_session(deadline)) is not None:
                writing = ClientSession.write(session, command, timeout=deadline - self._now())
            else:
                break
            try:
                answer: ResultT = await writing
            except (ResultForgotten, SerialReused) as error:
                raise OutcomeUnknown(
                    f"the response to the write was lost, and the cluster cannot repeat it: {error.message}",
                    hint="read the state before you write again; let commands return small results",
                ) from error
            # The following errors mean that no attempt had an effect. Otherwise the error would be OutcomeUnknown.
            except SessionExpired:
                begun = None
            except (SessionFull, AccessDenied) as error:
                refusal = error
            else:
                self._has_warned = False
                return answer
        answer = await self._write_plain(command, deadline - self._now())
        if refusal is not None:  # only now is it clear that the session was refused, and not the command
            self._refused(refusal)
        return answer

    async def close(self) -> None:
        """Stop opening a session. The owner closes the open ones."""
        if self._opening is not None and self._opening.cancel():
            await asyncio.wait([self._opening])

    async def _fresh_session(self, deadline: float) -> SessionT | None:
        """Return the session for a new write; None if the cluster refuses one, or no time is left. Concurrent callers
        share one request for it. Raises: only errors whose outcome is ``not_applied``."""
        while self._is_running():
            now = self._now()
            if now >= deadline or now < self._refused_until:
                return None
            if self._session is not None and self._session.is_fresh:
                return self._session
            if self._opening is None or self._opening.done():
                self._opening = asyncio.Task(self._open(deadline - now))
            opening = self._opening
            await asyncio.wait([opening], timeout=deadline - now)
            if not opening.done():
                raise self._not_sent("no node answers in time; the write was not sent")
            error = None if opening.cancelled() else opening.result()
            if error is not None and not self._may_open_again(deadline - self._now()):
                if error.outcome == "not_applied":
                    raise from_info(to_info(error))  # a copy for each caller
                raise self._not_sent("no leader answers in time; the write was not sent") from error
        return None

    async def _open(self, timeout: float) -> RaftError | None:
        """Open the next session. Returns the error if the cluster was not available."""
        try:
            self._session = await self._open_session(self._ttl, timeout)
        except RaftError as error:
            if error.retryable or error.outcome == "unknown" or isinstance(error, Fatal | NeedsRejoin):
                return error
            self._refused(error)
        return None

    def _refused(self, error: RaftError) -> None:
        if isinstance(error, AccessDenied):  # the session belongs to an earlier token
            self._session = None
        self._refused_until = self._now() + SESSION_RETRY_SECONDS
        if not self._has_warned:
            self._has_warned = True
            log.warning("writes are not retried while the cluster refuses their session: %s", error)


class OwnSession(ClientSession):
    """A session that its writes renew, in place of keep-alives. It closes itself when it is no longer needed."""

    is_retired = False
    """Whether a caller was interrupted just as it took or returned a sequence number, which may stay open."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._renewed_at = self._clock.monotonic()

    @abstractmethod
    def _write_once(
        self, command: Any, once: Callable[[], SessionSerial], timeout: float, attempts: Attempts
    ) -> Awaitable[Any]:
        """As ``_send_write``; ``attempts`` decides which failures are retried."""

    @property
    def is_fresh(self) -> bool:
        """Whether a new write has time for its retries before the session may expire."""
        is_over = self._is_closed or self._ended is not None or self.is_retired
        return not is_over and self._clock.monotonic() < self._renewed_at + SESSION_FRESH_SECONDS

    async def close(self, *, timeout: float | None = SESSION_CLOSE_SECONDS) -> None:
        await super().close(timeout=timeout)

    async def _send_write(self, command: Any, once: Callable[[], SessionSerial], timeout: float) -> Any:
        sent_at = self._clock.monotonic()
        result = await self._write_once(command, once, timeout, OwnAttempts("the write"))
        self._renewed_at = max(self._renewed_at, sent_at)
        return result

    async def _keep_alive(self) -> None:
        # It polls, because a timer for each write would cost more.
        while self.is_fresh or (self._serials.ahead and not self.is_retired):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_SECONDS)
        await (self.abandon() if self._serials.ahead else self.close())  # running writes may go on until it expires


class OwnAttempts(Attempts):
    """Does not wait for room in the session while the write can still be sent without one."""

    def failed(self, error: RaftError) -> RaftError | None:
        return error if isinstance(error, SessionFull) and not self.is_uncertain else super().failed(error)
