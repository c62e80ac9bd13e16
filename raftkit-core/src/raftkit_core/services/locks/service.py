"""Serves lock requests on this node: the leader acquires and releases locks, and any node reports who holds one."""

import asyncio
from typing import Any

from raftkit_core.config import ReadPolicy
from raftkit_core.errors import BadRequest, NotFound, Overloaded, RaftError, SessionExpired, WaitTimeout
from raftkit_core.locks.client import SESSION_SECONDS
from raftkit_core.network.reply import Reply
from raftkit_core.requests.host import ServiceHost
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.requests.sessions import SessionService
from raftkit_core.requests.store_identity import Identity
from raftkit_core.runtime.index_jump import jumped_at
from raftkit_core.runtime.pending import LastWrite
from raftkit_core.runtime.views import SessionsView
from raftkit_core.services.level_raising import LevelRaising
from raftkit_core.system.commands import EvictSession, Leave, RaiseTokens
from raftkit_core.system.levels import ClusterLevels
from raftkit_core.system.machine import EVICTION_LEVEL, LOCKS_LEVEL, SYSTEM_MACHINE, system_payload
from raftkit_core.types.locks import Entered, Granted, Holder, Line
from raftkit_core.types.operations import AcquireLock, Evict, Evicted, LockReleased, ReleaseLock
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.types.session import MAX_SERIAL, SessionRef
from raftkit_core.util.checkpoint import checkpoint

LockChange = AcquireLock | ReleaseLock

TOKENS_PER_SECOND = 2**21
"""How far fencing tokens advance per second of wall time. A fencing token is the number that a lock holder gets with
each grant: a base plus a log index. A new or restored cluster computes its first token from the clock, so its tokens
are above any that a former cluster can have issued. Clusters that release 0.1.14 restored have tokens at this rate."""
WITHOUT_CLOCK = 2**40
"""The amount by which the base of fencing tokens is raised if the wall clock gives no higher base than the current
one."""
STEP_HOLDERS = 1000
"""Other asyncio tasks may run after this many holders were listed."""
MAX_BASE = 7 * 2**50
"""The largest base taken from the wall clock. Tokens must stay below 2**53 to be exact in JSON."""
CONFIRM_SECONDS = 5.0
"""Timeout for confirming with the leader that this node's state is current, before it reports on locks."""


class LockService:
    """The lock operations of one node. Acquiring and releasing raise ForwardToLeader if this node does not lead."""

    def __init__(
        self,
        host: ServiceHost,
        core: SessionsView,
        reads: LinearizableReads,
        sessions: SessionService,
        levels: ClusterLevels,
        raising: LevelRaising,
        identity: Identity,
    ) -> None:
        self._core = core
        self._reads = reads
        self._sessions = sessions
        self._levels = levels
        self._raising = raising
        self._identity = identity
        self._first_request_at: float | None = None
        host.handle(AcquireLock, self.enter, Entered)
        host.handle(ReleaseLock, self.leave, LockReleased, idempotent=True)
        host.handle(Evict, self.evict, Evicted, idempotent=True)

    async def enter(self, operation: AcquireLock, timeout: float) -> Entered:
        """Propose a lock request. Raises: LevelTooLow, TooManyPlaces, SessionExpired, and what a write raises."""
        deadline = asyncio.get_running_loop().time() + timeout
        await self._prepare(deadline)
        self._sessions.heard(operation.once)
        if operation.enter.capacity and (seconds := self._former_holders_seconds()) > 0:
            if operation.enter.now_or_never:
                raise WaitTimeout(
                    _not_yet(seconds), hint="try again later, or wait longer", outcome="not_applied", reason="restore"
                )
            await asyncio.sleep(min(seconds, self._left(deadline) / 2))
            if (seconds := self._former_holders_seconds()) > 0:
                raise Overloaded(_not_yet(seconds), reason="restore")
        return self._entered(operation, await self._core.propose(_payload(operation), self._left(deadline)))

    def _entered(self, operation: AcquireLock, done: ClientWriteResponse) -> Entered:
        """A session keeps the first result of a request, but a retry must learn of its grant or its release since."""
        system = self._core.worker.system
        session = operation.once.session.id
        if done.data is not None and session not in system.sessions:
            return Entered(0)  # it has just ended, which the wait for the grant reports
        request = system.places.of_session(session).get(operation.once.serial)
        return Entered(None) if request is None else Entered(request.token, request.slot)

    def at_once(self, operation: LockChange, timeout: float) -> Reply[Entered | LockReleased] | None:
        """:meth:`enter` or :meth:`leave` without a task; ``NodeAccess.lock_at_once`` describes the behaviour. With a
        task, they take 17 to 19 % more instructions."""
        core = self._core
        is_prepared = self._are_tokens_raised() and not core.sessions.needs_wall_clock(core.engine)
        if not core.engine.is_leader or not is_prepared or self._former_holders_seconds() > 0:
            return None
        write = LastWrite([], asyncio.get_running_loop())
        try:
            if isinstance(operation, AcquireLock):
                self._sessions.heard(operation.once)
            else:
                self._sessions.check(operation.session)
            core.propose(_payload(operation), timeout, future=write)
        except RaftError:
            return None
        reply: Reply[Entered | LockReleased] = Reply()
        write.reply.then(self._pass_on, (operation, reply))
        return reply

    def _pass_on(self, written: Reply[list[Any]], asked: tuple[LockChange, Reply[Any]]) -> None:
        operation, reply = asked
        (outcome,) = written.outcome
        if isinstance(outcome, RaftError):
            reply.set_exception(outcome)
        elif isinstance(operation, AcquireLock):
            reply.set_result(self._entered(operation, outcome))
        else:
            reply.set_result(_released(outcome))

    def _former_holders_seconds(self) -> float:
        """Return the seconds for which locks from before a restore or recovery may still be held; 0 or less if none can
        be.

        Clients of the former cluster may hold locks that the restored data does not show. Even if the wall clock is
        wrong, this period ends at the latest ``SESSION_SECONDS`` after the first lock request at this node.
        """
        clock, began = self._core.clock, jumped_at(self._core.worker.applied_index)
        if began is None:
            return 0.0
        if self._first_request_at is None:
            self._first_request_at = clock.monotonic()
        return SESSION_SECONDS - max(clock.wall() - began, clock.monotonic() - self._first_request_at)

    async def _prepare(self, deadline: float) -> None:
        """Prepare the cluster for locks: enable the feature version that supports them if needed, and make new fencing
        tokens exceed those of any former cluster."""
        if not self._are_tokens_raised():
            await self._reach(LOCKS_LEVEL, deadline)
            await self.raise_tokens(self._left(deadline))
        core = self._core
        if core.sessions.needs_wall_clock(core.engine):
            core.notify(core.event(core.sessions.note_wall_clock), core.clock.wall)

    async def _reach(self, level: int, deadline: float) -> None:
        engine = self._core.engine
        if engine.is_leader:  # fail early if a member holds the level
            self._levels.check_locks(level, must_be_reached=False)
        await self._reads.ensure_leading(self._left(deadline))
        await self._raising.reach_system_level(level, self._left(deadline))

    async def evict(self, operation: Evict, timeout: float) -> Evicted:
        """Evict a session, so that it cannot be renewed. Raises: BadRequest, NotFound, LevelTooLow, and what a write
        raises."""
        if type(operation.session) is not int or not 1 <= operation.session <= MAX_SERIAL:
            raise BadRequest(f"the id of a session is a positive integer, not {operation.session!r}")
        deadline = asyncio.get_running_loop().time() + timeout
        await self._reach(EVICTION_LEVEL, deadline)
        done = await self._core.propose(system_payload(EvictSession(operation.session)), self._left(deadline))
        if done.data is None:
            raise NotFound(f"the session {operation.session} is not open", hint="look at: raftkit session list")
        return Evicted(done.data)

    async def raise_tokens(self, timeout: float) -> bool:
        """Make new fencing tokens exceed those of any former cluster, by committing a higher base for them.

        Returns True if there was nothing to do: the base is raised already, or the cluster's feature version does not
        support locks yet. Returns False after committing a new base. Raises: what a write raises.
        """
        system, core = self._core.worker.system, self._core
        if self._are_tokens_raised() or system.level(SYSTEM_MACHINE) < LOCKS_LEVEL:
            return True
        self._first_request_at = None  # this may be the second restore since the node's start
        base = min(int(core.clock.wall() * TOKENS_PER_SECOND), MAX_BASE) - core.worker.applied_index
        if base <= system.tokens.base:
            base = system.tokens.base + WITHOUT_CLOCK
        raising = RaiseTokens(self._identity.current.cluster_id or "", base)
        await core.propose(system_payload(raising), timeout)
        return False

    def _are_tokens_raised(self) -> bool:
        return self._core.worker.system.tokens.cluster == self._identity.current.cluster_id

    async def leave(self, operation: ReleaseLock, timeout: float) -> LockReleased:
        """Release or withdraw a lock request. Raises: SessionExpired for another cluster's session, LevelTooLow,
        SessionFull, and what a write raises."""
        deadline = asyncio.get_running_loop().time() + timeout
        self._sessions.check(operation.session)
        await self._prepare(deadline)
        return _released(await self._core.propose(_payload(operation), self._left(deadline)))

    async def granted(self, session: SessionRef, after: int, timeout: float) -> list[Granted]:
        """Wait until the session holds locks whose fencing tokens are greater than ``after``, and return those grants.
        Returns an empty list after ``timeout``.

        Raises: SessionExpired, QuorumNotEnough.
        """
        self._sessions.check(session)
        deadline = asyncio.get_running_loop().time() + timeout
        await self._reads.confirm(ReadPolicy.LEASE, CONFIRM_SECONDS)
        worker = self._core.worker
        while True:
            if session.id not in worker.system.sessions:
                raise SessionExpired(f"the session {session.id} is not open")
            places = worker.system.places.of_session(session.id)
            found = [
                Granted(serial, request.token, request.slot)
                for serial, request in places.items()
                if request.token > after
            ]
            left = deadline - asyncio.get_running_loop().time()
            if found or left <= 0:
                return found
            self._core.contact.check()
            await worker.lock_waiters.changed(session.id, left)

    async def line(self, name: str, after: int | None, timeout: float) -> Line:
        """Return the holders and the number of waiters of the lock ``name``. With ``after``, first wait up to
        ``timeout`` for the lock to change at a log index greater than ``after``.

        Raises: QuorumNotEnough.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        await self._reads.confirm(ReadPolicy.READ_INDEX, CONFIRM_SECONDS)
        worker = self._core.worker
        while after is not None and worker.lock_waiters.changed_at(name) <= after:
            left = deadline - asyncio.get_running_loop().time()
            if left <= 0:
                break
            self._core.contact.check()
            await worker.lock_waiters.changed(name, left)
        places = worker.system.places
        if (line := places.line(name)) is not None and len(line.held) > STEP_HOLDERS // 16:
            await checkpoint(len(line.held) / STEP_HOLDERS, line="holders")  # all observers wake up at once
            places = worker.system.places
            line = places.line(name)
        held = {} if line is None else line.held
        return Line(
            name=name,
            revision=places.revision,
            holders=[Holder(request.value, session, request.token) for (session, _), request in held.items()],
            waiting=0 if line is None else len(line.waiting),
        )

    @staticmethod
    def _left(deadline: float) -> float:
        return max(deadline - asyncio.get_running_loop().time(), 0.001)


def _payload(operation: LockChange) -> bytes:
    if isinstance(operation, AcquireLock):
        return system_payload(operation.enter, operation.once)
    return system_payload(Leave(operation.session.id, operation.place, operation.acknowledged_floor))


def _released(done: ClientWriteResponse) -> LockReleased:
    return LockReleased(bool(done.data[0]))


def _not_yet(seconds: float) -> str:
    return f"the cluster was restored or recovered; it grants locks again in {seconds:.0f} s"
