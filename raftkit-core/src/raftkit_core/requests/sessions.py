"""Client sessions on the leader: open, keep alive, close."""

import asyncio
from functools import partial
from typing import Protocol

from raftkit_core.errors import BadRequest, ForwardToLeader, OutcomeUnknown, SessionEvicted, SessionExpired
from raftkit_core.requests.forwarding import Forwarder
from raftkit_core.requests.keep_alives import UnappliedEnds
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.views import LogView, SessionsView
from raftkit_core.system.commands import CloseSession as SystemCloseSession
from raftkit_core.system.commands import (
    EvictSession,
    ExpireSessions,
    OpenOwnedSession,
    SystemCommand,
    decode_system_command,
)
from raftkit_core.system.commands import OpenSession as SystemOpenSession
from raftkit_core.system.machine import EVICTION_LEVEL, SYSTEM_MACHINE, system_payload
from raftkit_core.types.operations import (
    CloseSession,
    KeepSession,
    OpenSession,
    SessionClosed,
    SessionKept,
    SessionOpened,
)
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.types.session import MAX_SERIAL, MAX_TTL_MS, MIN_TTL_MS, SessionRef, SessionSerial

OPENINGS_KEPT = 1024
"""Number of recent requests to open a session that are remembered by their nonce, so that a retry gets the same session
instead of a second one. A client retries within seconds, so few are needed."""
NONCE_CHARS_MAX = 64


class _View(SessionsView, LogView, Protocol):
    pass


def _ended_sessions(body: bytes) -> tuple[int, ...]:
    """The sessions that must not be renewed after a command of the system machine."""
    match decode_system_command(body):
        case SystemCloseSession(session) | EvictSession(session):
            return (session,)
        case ExpireSessions(sessions):
            return sessions
    return ()


class SessionService:
    """The leader's part of client sessions. All methods raise ForwardToLeader if this node does not lead."""

    def __init__(self, core: _View, forwarder: Forwarder, reads: LinearizableReads, identity: Identity) -> None:
        self._core = core
        self._reads = reads
        self._identity = identity
        self._unapplied = UnappliedEnds(core, SYSTEM_MACHINE, _ended_sessions)
        self._openings: dict[tuple[int, OpenSession], asyncio.Future[SessionOpened]] = {}
        forwarder.handle(OpenSession, self.open, SessionOpened, idempotent=True)
        forwarder.handle(KeepSession, self.keep, SessionKept, idempotent=True)
        forwarder.handle(CloseSession, self.close, SessionClosed, idempotent=True)

    def check(self, ref: SessionRef) -> None:
        """Raise ``SessionExpired`` for a session of another cluster, because its id may belong to another client in
        this cluster."""
        own = self._identity.current.cluster_id
        if own is not None and ref.cluster_id != own:
            raise SessionExpired(f"the session {ref.token} is not of this cluster, {own}")

    def heard(self, once: SessionSerial) -> None:
        """Check the session and sequence number of a write that is about to be proposed, and renew the session, since
        the write shows that its client is alive. Raises: SessionExpired, BadRequest."""
        self.check(once.session)
        if not (1 <= once.serial <= MAX_SERIAL and 0 <= once.acknowledged_floor < once.serial):
            raise BadRequest(
                f"serial {once.serial} with acknowledged floor {once.acknowledged_floor}: serials begin with 1, and the"
                " floor is below the write's own serial"
            )
        self._core.sessions.renew(once.session.id, self._core.clock.monotonic())

    async def open(self, operation: OpenSession, timeout: float) -> SessionOpened:
        """Open a session. Raises: BadRequest, TooManySessions, and what a write raises."""
        if not MIN_TTL_MS <= operation.ttl_ms <= MAX_TTL_MS:
            raise BadRequest(f"a session lives {MIN_TTL_MS} to {MAX_TTL_MS} ms, not {operation.ttl_ms}")
        if len(operation.nonce) > NONCE_CHARS_MAX:
            raise BadRequest(f"a nonce has {NONCE_CHARS_MAX} characters at most")
        leadership = self._core.engine.period
        if not operation.nonce or leadership == 0:
            return await self._open(operation, timeout)
        key = (leadership, operation)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while (former := self._openings.get(key)) is not None:
            opened = await self._opened_before(former, deadline)
            if opened is not None:
                return opened
            if self._openings.get(key) is former:
                del self._openings[key]
        timeout = max(deadline - loop.time(), 0.001)
        opening = self._openings[key] = loop.create_future()
        while len(self._openings) > OPENINGS_KEPT:
            del self._openings[next(iter(self._openings))]
        try:
            opened = await self._open(operation, timeout)
            opening.set_result(opened)
            return opened
        finally:
            if not opening.done():
                opening.cancel()
                if self._openings.get(key) is opening:
                    del self._openings[key]

    async def _opened_before(self, former: asyncio.Future[SessionOpened], deadline: float) -> SessionOpened | None:
        """For a retried request, return the session that its earlier attempt (``former``) opened. Returns None if that
        attempt failed or the session has expired since.

        The session is renewed, because the client counts its time to live from the retry. The renewal goes through
        :meth:`keep`, because a leader that was cut off may not know that the session has expired.
        """
        loop = asyncio.get_running_loop()
        if not former.done():
            await asyncio.wait([former], timeout=max(deadline - loop.time(), 0))
        if not former.done():
            raise OutcomeUnknown("the session is still being opened", hint="ask again")
        if former.cancelled():
            return None
        opened = former.result()
        try:
            await self.keep(KeepSession(opened.session), max(deadline - loop.time(), 0.001))
        except SessionExpired:
            return None
        return opened

    async def _open(self, operation: OpenSession, timeout: float) -> SessionOpened:
        # Wait until a new cluster's first entry is applied: it sets the feature version, which decides below which
        # command opens the session.
        if self._core.worker.applied is None:
            await self._reads.ensure_leading(timeout)
        command = SystemOpenSession(operation.ttl_ms)
        if self._core.worker.system.level(SYSTEM_MACHINE) >= EVICTION_LEVEL:
            command = OpenOwnedSession(operation.ttl_ms, operation.owner, int(self._core.clock.wall() * 1000))
        done = await self._write(command, timeout)
        cluster_id = self._identity.current.cluster_id
        assert cluster_id is not None, "a node that commits entries belongs to a cluster"
        return SessionOpened(SessionRef(cluster_id, done.data), operation.ttl_ms)

    async def keep(self, operation: KeepSession, timeout: float) -> SessionKept:
        """Renew a session. This node first confirms, by its lease or a quorum, that it still leads, so that no other
        leader can have ended the session. The call waits for the state machine only if an entry in the log may end the
        session; ``keep_alives`` says why that is safe.

        The keep-alive shows that the client is alive. So the session does not expire while the call waits, and is
        renewed even if the call fails.

        Raises: SessionExpired, QuorumNotEnough, WaitTimeout.
        """
        self.check(operation.session)
        core = self._core
        session_id = operation.session.id
        try:
            with core.sessions.keep_alives.waiting(session_id):
                await self._confirm_open(session_id, timeout)
        finally:
            core.sessions.renew(session_id, core.clock.monotonic())
        return SessionKept(core.worker.system.sessions.ttl_ms(session_id))

    async def _may_pass(self, session_id: int, read_index: int) -> bool:
        return session_id in self._core.worker.system.sessions and await self._unapplied.spare(session_id, read_index)

    async def _confirm_open(self, session_id: int, timeout: float) -> None:
        core = self._core
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        leadership = core.engine.period
        await self._reads.ensure_leading(timeout, partial(self._may_pass, session_id))
        while True:
            now = core.clock.monotonic()
            core.check_running()
            if leadership == 0 or core.engine.period != leadership:
                raise ForwardToLeader(f"{core.engine.config.id} lost leadership meanwhile")
            core.sessions.follow(core.engine, now)
            if session_id not in core.worker.system.sessions:
                raise SessionExpired(f"the session {session_id} is not open")
            if core.sessions.is_evicted(session_id):
                raise SessionEvicted(f"the session {session_id} was evicted")
            if core.sessions.has_passed_on(core.engine.state.committed):
                # A leadership transfer has told its target how long each session has left, so the target would miss
                # this renewal. Commit an entry that expires no session first. While the transfer runs, that entry is
                # refused. After a failed transfer, it invalidates the times that were sent.
                await self._write(ExpireSessions(()), max(deadline - loop.time(), 0.001))
                continue
            expiry = core.sessions.expiry_of(session_id)
            if expiry is None:
                return
            await self._reads.wait_applied(expiry, max(deadline - loop.time(), 0.001))

    async def close(self, operation: CloseSession, timeout: float) -> SessionClosed:
        self.check(operation.session)
        done = await self._write(SystemCloseSession(operation.session.id), timeout)
        return SessionClosed(bool(done.data))

    async def _write(self, command: SystemCommand, timeout: float) -> ClientWriteResponse:
        return await self._core.propose(system_payload(command), timeout)
