"""Gives the program that runs this node access to locks, and to the elections and service registrations that are built
on locks."""

from raftkit_core.locks.client import LockCalls
from raftkit_core.requests.forwarding import Forwarder
from raftkit_core.requests.writes import HeldSessions
from raftkit_core.services.locks.service import LockService
from raftkit_core.sessions.client import ClientSession
from raftkit_core.types.locks import Granted, Line
from raftkit_core.types.operations import ReleaseLock
from raftkit_core.types.session import SessionRef


class LocalLockCalls(LockCalls):
    """Sends lock calls to the node in this process, which forwards them to the leader."""

    def __init__(self, service: LockService, forwarder: Forwarder, sessions: HeldSessions, timeout: float) -> None:
        self._service = service
        self._forwarder = forwarder
        self._sessions = sessions
        self._timeout = timeout

    async def open_session(self, ttl: float) -> ClientSession:
        return await self._sessions.open(ttl, self._timeout)

    async def leave(self, session: SessionRef, place: int, acknowledged_floor: int) -> None:
        await self._forwarder.call(ReleaseLock(session, place, acknowledged_floor), self._timeout)

    async def granted(self, session: SessionRef, after: int, timeout: float) -> list[Granted]:
        return await self._service.granted(session, after, timeout)

    async def line(self, name: str, after: int | None, timeout: float) -> Line:
        return await self._service.line(name, after, timeout)
