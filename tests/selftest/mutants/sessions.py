"""Mutants in client sessions."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from raftkit_core.config import ReadPolicy
from raftkit_core.engine.engine import Engine
from raftkit_core.errors import RaftError, SessionExpired
from raftkit_core.requests.sessions import SessionService
from raftkit_core.runtime import batches
from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.sessions import client as client_session
from raftkit_core.sessions.client import KEEPALIVE_RETRY_SECONDS, ClientSession, Serials
from raftkit_core.sessions.state import Change, Remembered, Sessions
from raftkit_core.system.machine import SystemMachine
from raftkit_core.system.stored_state import StoredState
from raftkit_core.types.log_id import LogId
from raftkit_core.types.operations import KeepSession, SessionKept
from raftkit_core.types.session import SessionRef, SessionSerial
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant

# --- one effect for each serial ---------------------------------------------------------------------------------------


ELSE: Any = object()
"""What a ``judge`` function (see ``_judge_serials``) returns to leave the decision to the original code."""


def _judge_serials(patch: Patch, judge: Callable[[Any, int], Any]) -> None:
    """Patch :meth:`Sessions.admit` to return ``judge(session, serial)``.

    The original method still decides if the session is not open, or if ``judge`` returns ``ELSE``.
    """
    original = Sessions.admit

    def admit(
        self: Sessions, log_id: LogId, session_id: int, serial: int, *arguments: Any
    ) -> Remembered | RaftError | None:
        session = self._sessions.get(session_id)
        said = ELSE if session is None else judge(session, serial)
        return original(self, log_id, session_id, serial, *arguments) if said is ELSE else said

    patch.set(Sessions, "admit", admit)


@mutant("sessions-forget-results", "safety", "runtime")
def _(patch: Patch) -> None:
    """A write that is sent twice takes effect twice."""
    patch.set(Sessions, "admit", lambda self, *arguments, **options: None)


@mutant("only-the-last-serial-is-remembered", "safety", "runtime")
def _(patch: Patch) -> None:
    """A session stores only its latest write. A repeated earlier one takes effect again."""

    def is_overtaken(session: Any, serial: int) -> Any:
        return None if session.results and serial < max(session.results) else ELSE

    _judge_serials(patch, is_overtaken)


@mutant("overtaken-serials-are-duplicates", "safety", "runtime")
def _(patch: Patch) -> None:
    """A write that arrives after a later one counts as repeated and gets the wrong result."""

    def result_of_a_later_one(session: Any, serial: int) -> Any:
        later = [each for each in session.results if each > serial > session.floor]
        return session.results[later[0]] if later and serial not in session.results else ELSE

    _judge_serials(patch, result_of_a_later_one)


@mutant("floor-ignored", "safety", "runtime")
def _(patch: Patch) -> None:
    """A late duplicate of an acknowledged write takes effect again."""
    _judge_serials(patch, lambda session, serial: None if 1 <= serial <= session.floor else ELSE)


@mutant("another-command-with-a-known-serial", "safety", "runtime")
def _(patch: Patch) -> None:
    """A second command with a used serial gets the result of the first instead of an error."""
    patch.set(batches, "check_of", lambda codec, call: 0)


@mutant("ended-session-is-opened-again", "safety", "runtime")
@around(Sessions, "admit")
def _(
    original: Original[Remembered | RaftError | None], self: Sessions, log_id: LogId, session_id: int, *arguments: Any
) -> Remembered | RaftError | None:
    """A write under an ended session opens a new session."""
    if session_id not in self:
        self.open(LogId(log_id.leader_id, session_id), 1000)
    return original(self, log_id, session_id, *arguments)


@mutant("ended-session-is-no-session", "safety", "runtime")
@around(Sessions, "admit")
def _(
    original: Original[Remembered | RaftError | None], self: Sessions, *arguments: Any
) -> Remembered | RaftError | None:
    """A write under an ended session is applied as a write without a session."""
    seen = original(self, *arguments)
    return None if isinstance(seen, SessionExpired) else seen


@mutant("a-serial-for-each-attempt", "safety", "runtime")
def _(patch: Patch) -> None:
    """A client that repeats a write uses a new serial."""
    asked: dict[tuple[SessionRef, int], int] = {}

    def attempt(ref: SessionRef, serial: int, floor: int) -> SessionSerial:
        number = asked[ref, serial] = asked.get((ref, serial), -1) + 1
        return SessionSerial(ref, 100 * serial + min(number, 99), 100 * floor + 99 if floor else 0)

    patch.set(client_session, "SessionSerial", attempt)


@mutant("floor-above-what-waits", "liveness", "runtime")
@instead_of(Serials, "settle")
def _(self: Serials, serial: int) -> None:
    """A client acknowledges all serials up to its latest answer, even those without an answer."""
    self.floor = max(self.floor, serial)


# --- sessions in snapshots and restarts -------------------------------------------------------------------------------


@mutant("sessions-not-in-snapshots", "safety", "runtime")
@around(SystemMachine, "load")
def _(original: Original[None], self: SystemMachine, stored: StoredState) -> None:
    """Snapshots contain no sessions, so a node that restores one refuses their writes."""
    original(self, stored)
    if stored.time_ms:  # only a snapshot has it there
        self.sessions = Sessions()


@mutant("results-not-in-snapshots", "safety", "runtime")
@around(SystemMachine, "load")
def _(original: Original[None], self: SystemMachine, stored: StoredState) -> None:
    """Snapshots contain sessions without results, so a node that restores one applies repeated writes."""
    original(self, stored)
    for session in self.sessions._sessions.values() if stored.time_ms else ():
        session.results.clear()


@mutant("sessions-lost-at-restart", "safety", "runtime")
@around(SystemMachine, "load")
def _(original: Original[None], self: SystemMachine, stored: StoredState) -> None:
    """A durable state machine loses its sessions in a restart."""
    original(self, stored)
    if not stored.time_ms:
        self.sessions = Sessions()


@mutant("ends-are-not-stored", "safety", "runtime")
@around(Sessions, "take_changes")
def _(original: Original[list[Change]], self: Sessions) -> list[Change]:
    """A durable state machine does not store that a session has ended. It is open again after a restart."""
    return [change for change in original(self) if change[1] is not None]


# --- time to live -----------------------------------------------------------------------------------------------------


@mutant("expiry-by-the-nodes-own-clock", "safety", "runtime")
@around(Sessions, "admit")
def _(
    original: Original[Remembered | RaftError | None], self: Sessions, log_id: LogId, session_id: int, *arguments: Any
) -> Remembered | RaftError | None:
    """Every node ends sessions by its own clock instead of by a log entry."""
    heard: dict[int, float] = self.__dict__.setdefault("heard", {})
    now = asyncio.get_running_loop().time()
    if session_id in self and now - heard.setdefault(session_id, now) > self.ttl_ms(session_id) / 1000:
        return SessionExpired(f"the session {session_id} was not heard")
    heard[session_id] = now
    return original(self, log_id, session_id, *arguments)


@mutant("new-leader-keeps-old-deadlines", "safety", "runtime")
@around(SessionKeeper, "follow")
def _(original: Original[bool], self: SessionKeeper, engine: Engine, now: float) -> bool:
    """A node that leads again uses the session deadlines of its earlier leadership."""
    before = dict(self._deadlines)
    granted = original(self, engine, now)
    if granted:
        for session_id in self._deadlines:
            self._deadlines[session_id] = before.get(session_id, self._deadlines[session_id])
        self._order[:] = sorted((at, session_id) for session_id, at in self._deadlines.items())
    return granted


@mutant("keep-alive-without-a-lease", "safety", "runtime")
@instead_of(SessionService, "keep")
async def _(self: SessionService, operation: KeepSession, timeout: float) -> SessionKept:
    """A leader answers keep-alives without confirming its leadership."""
    core = self._core
    session_id = operation.session.id
    if not core.engine.is_leader:
        await self._reads.ensure(ReadPolicy.LEASE, timeout)
    core.sessions.follow(core.engine, core.clock.monotonic())
    if session_id not in core.worker.system.sessions:
        raise SessionExpired(f"the session {session_id} is not open")
    core.sessions.renew(session_id, core.clock.monotonic())
    return SessionKept(core.worker.system.sessions.ttl_ms(session_id))


@mutant("session-expires-while-the-machine-hangs", "safety", "runtime", profile="locks")
@around(SessionService, "keep")
async def _(
    original: Original[Awaitable[SessionKept]], self: SessionService, operation: KeepSession, timeout: float
) -> SessionKept:
    """A keep-alive counts only once the leader has applied all earlier entries."""
    await self._reads.ensure_leading(timeout)
    return await original(self, operation, timeout)


@mutant("keep-alive-beside-an-expiry", "safety", "runtime")
def _(patch: Patch) -> None:
    """A keep-alive succeeds although the entry that ends the session is already in the log."""
    patch.set(SessionKeeper, "expiry_of", lambda self, session_id: None)


@mutant("keep-alive-of-any-session", "safety", "runtime")
@around(SessionService, "keep")
async def _(
    original: Original[Awaitable[SessionKept]], self: SessionService, operation: KeepSession, timeout: float
) -> SessionKept:
    """A keep-alive succeeds although the session does not exist."""
    try:
        return await original(self, operation, timeout)
    except SessionExpired:
        return SessionKept(1000)


@mutant("expiry-not-by-what-was-heard", "safety", "runtime")
def _(patch: Patch) -> None:
    """A leader ends a session one time to live after it was opened, despite keep-alives."""
    patch.set(SessionKeeper, "renew", lambda self, session_id, now: None)


@mutant("client-counts-from-the-answer", "safety", "runtime")
@instead_of(ClientSession, "_keep_alive")
async def _(self: ClientSession) -> None:
    """A client measures the time to live from the answer instead of from its request."""
    interval = self._valid_seconds / 3
    delay = interval
    while True:
        await asyncio.sleep(delay)
        try:
            await self._send_keep_alive(interval)
        except SessionExpired as error:
            self._ended = error
            self._wake()
            return
        except RaftError:
            delay = min(KEEPALIVE_RETRY_SECONDS, interval)
            continue
        self._valid_until = self._clock.monotonic() + self._valid_seconds
        delay = interval


@mutant("client-forgets-the-drift", "safety", "runtime")
def _(patch: Patch) -> None:
    """A client ignores clock drift when it measures the time to live."""
    original: Callable[..., None] = ClientSession.__init__

    def init(self: ClientSession, ref: SessionRef, ttl_ms: int, **more: Any) -> None:
        original(self, ref, ttl_ms, **{**more, "max_clock_drift": 0.0})

    patch.set(ClientSession, "__init__", init)


@mutant("sessions-never-expire", "liveness", "runtime")
def _(patch: Patch) -> None:
    """Sessions without keep-alives never end."""
    patch.set(SessionKeeper, "due", lambda self, engine, now: ())
