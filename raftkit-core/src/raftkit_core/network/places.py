"""The places of one client in the lines of names, and the session that they share.

While the session lives, nobody else can be granted what the client holds. The client counts less than the session's
time to live, so that it knows of a loss before the cluster grants anybody else.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any, TypeVar

import msgspec

from raftkit_core.errors import (
    LockLost,
    OutcomeUnknown,
    RaftError,
    SessionExpired,
    Stopped,
    Unreachable,
    WaitTimeout,
)
from raftkit_core.network.client_session import ClientSession
from raftkit_core.types.places import Enter, Entered, Granted, Line
from raftkit_core.types.session import SessionRef

T = TypeVar("T")

SESSION_SECONDS = 15.0
"""Time to live of a client's session: so long its places may outlive it."""
WAIT_SECONDS = 25.0
"""A client that waits asks again after so long: sooner than proxies close a silent connection."""
PAUSE_SECONDS = 0.2
"""Pause after a failed request."""
SETTLE_SECONDS = 0.005
"""Interval at which a holder that leaves checks whether its writes have finished."""
LOOK_SECONDS = 1.0
"""Longest time until a client notices that the cluster has ended its session early."""


class PlaceCalls(ABC):
    """How one kind of client talks to the cluster about places."""

    @abstractmethod
    async def open_session(self, ttl: float) -> ClientSession:
        """Open a session whose ``write`` accepts :class:`Enter` and returns :class:`Entered`."""

    @abstractmethod
    async def leave(self, session: SessionRef, place: int, acknowledged_floor: int) -> None:
        """Leave a place. May be repeated."""

    @abstractmethod
    async def granted(self, session: SessionRef, after: int, timeout: float) -> list[Granted]:
        """Return the session's places with a token above ``after``, as soon as there is one; none after ``timeout``.

        Raises: SessionExpired.
        """

    @abstractmethod
    async def line(self, name: str, after: int | None, timeout: float) -> Line:
        """Return the line of ``name``; with ``after``, once its revision is greater, or as it is after ``timeout``."""


class Held:
    """A place that was granted."""

    def __init__(self, name: str, session: ClientSession, place: int, token: int, slot: int) -> None:
        self.name = name
        self.token = token
        """Fencing token: grows with every holder of the name, also after a backup was restored. Send it with each
        request to other systems, and let them refuse smaller ones."""
        self.slot = slot
        """The smallest number that no other holder has; below the limit of a semaphore."""
        self.session = session
        self.place = place
        self.is_lost = False
        """Whether the session ended, or may have ended, while the place was held."""
        self.is_left = False
        self.last_write = 0
        """Serial of the last :meth:`write`."""
        self._process = os.getpid()

    @property
    def seconds_left(self) -> float:
        """For how long it is certainly held if the cluster cannot be reached from now on; 0 if it is lost or left.
        A forked process holds nothing."""
        return 0.0 if self.is_lost or self.is_left or os.getpid() != self._process else self.session.seconds_left

    @property
    def is_valid(self) -> bool:
        """Whether it is certainly still held."""
        return self.seconds_left > 0

    def raise_if_lost(self) -> None:
        """Raises: LockLost."""
        if not self.is_valid:
            raise LockLost(f"{self.name} is no longer held")

    async def write(self, command: Any) -> Any:
        """Write to the cluster's state machine. The command never takes effect after the place was lost or left.

        Raises: LockLost if nothing was written because of that; and what a write in a session raises.
        """
        try:
            return await self.session.write(command, on_serial=self._before_write)
        except SessionExpired as error:
            raise self.not_written() from error

    def _before_write(self, serial: int) -> None:
        if not self.is_valid:
            raise self.not_written()
        self.last_write = serial

    def not_written(self) -> LockLost:
        """The error for a write after the end."""
        return LockLost(f"{self.name} is no longer held; nothing was written", outcome="not_applied")

    def __repr__(self) -> str:
        return f"<{self.name}, token {self.token}, {self.seconds_left:.1f} s left>"


def is_final(error: RaftError) -> bool:
    """Whether asking again cannot help."""
    return not error.retryable and error.outcome != "unknown"


class _Hearing:
    """The places of a session that wait, and the grants that were heard while any of them did."""

    def __init__(self, session: ClientSession) -> None:
        self.session = session
        self.was_late = False
        """That of the session when the current request was sent."""
        self.after = 0
        """The greatest token heard."""
        self.waiting: dict[int, asyncio.Future[Granted | RaftError]] = {}
        self.task: asyncio.Task[None] | None = None
        self._heard: dict[int, Granted] = {}
        """Of places whose own answer may still be on its way."""

    @property
    def is_needed(self) -> bool:
        return not all(waiter.done() for waiter in self.waiting.values())

    async def of(self, place: int, timeout: float) -> Granted | None:
        """Wait for the grant of ``place``; None after ``timeout``. Raises: the error that :meth:`end` got."""
        if place in self._heard:
            return self._heard[place]
        waiter = self.waiting[place] = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([waiter], timeout=None if timeout == inf else max(timeout, 0))
        finally:
            del self.waiting[place]
        if not waiter.done():
            return None
        granted: Granted | RaftError = waiter.result()
        if isinstance(granted, RaftError):
            raise type(granted)(granted.message, hint=granted.hint)
        return granted

    def hear(self, grants: list[Granted]) -> None:
        floor = self.session.acknowledged_floor
        self._heard = {place: granted for place, granted in self._heard.items() if place > floor}
        for granted in grants:
            self.after = max(self.after, granted.token)
            self._heard[granted.place] = granted
            waiter = self.waiting.get(granted.place)
            if waiter is not None and not waiter.done():
                waiter.set_result(granted)

    def end(self, error: RaftError) -> None:
        """No more grants will be heard."""
        for waiter in self.waiting.values():
            if not waiter.done():
                waiter.set_result(error)


class PlaceKeeper:
    """Enters and leaves places for one client, and tells their holders of a loss."""

    def __init__(self, calls: PlaceCalls, *, timeout: float, ttl: float = SESSION_SECONDS) -> None:
        self.calls = calls
        self.timeout = timeout
        """Seconds for one request."""
        self._ttl = ttl
        self._session: ClientSession | None = None
        self._opening: asyncio.Task[RaftError | None] | None = None
        self._held: dict[Held, Callable[[], None]] = {}
        """What to call when a place is lost."""
        self.owners: set[tuple[str, object]] = set()
        """Each name with a task that holds it or waits for it."""
        self._hearing: _Hearing | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_closed = False

    async def enter(self, enter: Enter, wait: float | None, lost: Callable[[], None]) -> Held:
        """Enter a line and wait until the place is granted, at most ``wait`` seconds. ``lost`` is called if it is lost.

        If the session ends while the place waits, it enters again, at the end of the line. Nothing stays behind after
        an error. Raises: WaitTimeout, TooManyPlaces, TooManySessions, LevelTooLow, Unreachable.
        """
        until = inf if wait is None else asyncio.get_running_loop().time() + wait
        enter = msgspec.structs.replace(enter, now_or_never=wait is not None and wait <= 0)
        while True:
            session = await self._valid_session()
            serials: list[int] = []
            try:
                entered = await self._granted(session, enter, serials, until)
                if session.is_valid:
                    assert entered.token, "it was granted"
                    held = Held(enter.name, session, serials[0], entered.token, entered.slot)
                    self._held[held] = lost
                    return held
            except SessionExpired:
                pass
            except BaseException as error:
                if serials:
                    self._spawn(self._leave(session, serials[0]))
                if isinstance(error, OutcomeUnknown):
                    raise self._unreachable() from error
                raise
            self._retire(session)

    def _unreachable(self) -> Unreachable:
        return Unreachable(f"no node has answered within {self.timeout:g} s", outcome="not_applied")

    async def _granted(self, session: ClientSession, enter: Enter, serials: list[int], until: float) -> Entered:
        entered: Entered = await session.write(enter, timeout=self.timeout, on_serial=serials.append)
        if entered.token is None:
            serials.clear()  # there is nothing to leave
            raise self._too_late(enter)
        if entered.token:
            return entered
        left = until - asyncio.get_running_loop().time()
        if session is not self._session:
            raise SessionExpired(f"the session {session.id} may have ended")
        hearing = self._hearing
        if hearing is None:
            hearing = self._hearing = _Hearing(session)
            self._ask_anew(hearing)
        granted = await hearing.of(serials[0], left)
        if granted is None:
            raise self._too_late(enter)
        return Entered(granted.token, granted.slot)

    @staticmethod
    def _too_late(enter: Enter) -> WaitTimeout:
        return WaitTimeout(f"{enter.name} is held by another client", hint="try again later, or wait longer")

    def _ask_anew(self, hearing: _Hearing) -> None:
        if hearing.task is not None:
            hearing.task.cancel()
        hearing.task = self._spawn(self._hear(hearing))

    async def _hear(self, hearing: _Hearing) -> None:
        """Ask for grants, one request for all places of the session, while one of them waits."""
        while hearing.is_needed:
            hearing.was_late = hearing.session.was_late
            seconds = hearing.session.coalesced(WAIT_SECONDS)
            try:
                hearing.hear(await self.calls.granted(hearing.session.ref, hearing.after, seconds))
            except RaftError as error:
                if is_final(error):
                    hearing.end(error)
                else:
                    await asyncio.sleep(PAUSE_SECONDS)
        if self._hearing is hearing:
            self._hearing = None

    async def leave(self, held: Held) -> None:
        """Leave a place, and wait until the cluster knows it, if that can be reached. Sets ``held.is_lost`` if the
        session ran out unnoticed, as it does while the event loop is blocked."""
        self._held.pop(held, None)
        held.is_left = True
        if held.is_lost or not held.session.is_valid:
            held.is_lost = True
            self._retire(held.session)
        else:
            leaving = self._spawn(self._leave(held.session, held.place, held.last_write))
            await asyncio.wait([leaving], timeout=self.timeout)

    async def _leave(self, session: ClientSession, place: int, last_write: int = 0) -> None:
        """Repeat it until it is known or the session is over: a forgotten place would block its line."""
        # The floor makes the cluster refuse a write of the holder that arrives after this. Each write has a timeout.
        while session.acknowledged_floor < last_write and session is self._session:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_SECONDS)
        while session is self._session and not session.is_expired:
            try:
                return await self.calls.leave(session.ref, place, session.acknowledged_floor)
            except RaftError as error:
                if is_final(error):
                    return self._retire(session)
                await asyncio.sleep(PAUSE_SECONDS)

    async def close(self) -> None:
        """End the session, and with it all places. Blocks that hold one are told of the loss."""
        self._is_closed = True
        if self._opening is not None:
            self._opening.cancel()
        session = self._session
        if session is not None:
            self._retire(session)
        if self._tasks:
            await asyncio.wait(list(self._tasks))

    # --- the session ------------------------------------------------------------------------------------------------

    async def _valid_session(self) -> ClientSession:
        """The session. Callers share one attempt to open it, so that none waits for the timeouts of others."""
        while not self._is_closed:
            if self._session is not None:
                if self._session.is_valid:
                    return self._session
                self._retire(self._session)
            if self._opening is None or self._opening.done():
                self._opening = self._spawn(self._open_session())
            opening = self._opening
            await asyncio.wait([opening])
            error = None if opening.cancelled() else opening.result()
            if isinstance(error, OutcomeUnknown):
                raise self._unreachable() from error
            if error is not None:
                raise error.with_traceback(None)
        raise Stopped("the client is closed", outcome="not_applied")

    async def _open_session(self) -> RaftError | None:
        try:
            self._session = await self.calls.open_session(self._ttl)
        except RaftError as error:
            return error
        self._look()
        return None

    def _look(self) -> None:
        """Check the session now, and again before it can end."""
        session = self._session
        if session is None:
            return
        left = session.seconds_left
        if left <= 0:
            self._retire(session)
            return
        self._timer = asyncio.get_running_loop().call_later(min(left, session.coalesced(LOOK_SECONDS)), self._look)
        # The node that was asked may never answer, and the whole line would wait. Only a change counts: an overloaded
        # cluster, where every keep-alive is late, must not get more requests.
        if self._hearing is not None and self._hearing.was_late != session.was_late:
            self._ask_anew(self._hearing)

    def _retire(self, session: ClientSession) -> None:
        """The session may have ended: tell the holders of its places, and close it."""
        if session is not self._session:
            return
        self._session = None
        if self._timer is not None:
            self._timer.cancel()
        lost = {held: tell for held, tell in self._held.items() if held.session is session}
        for held, tell in lost.items():
            del self._held[held]
            held.is_lost = True
            tell()
        hearing, self._hearing = self._hearing, None
        if hearing is not None and hearing.task is not None:
            hearing.task.cancel()
            hearing.end(SessionExpired(f"the session {session.id} may have ended"))
        self._spawn(session.close(timeout=self.timeout))

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task
