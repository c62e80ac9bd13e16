"""A period in which this node leads, as a service's job and as ``raft.leadership()`` get it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any, overload

from raftkit_core.client.blocking import Blocking, blocking
from raftkit_core.config import AnyReadPolicy, chosen_policy
from raftkit_core.errors import (
    ConditionFailed,
    ForwardToLeader,
    LeadershipLost,
    NotApplied,
    OutcomeUnknown,
    QuorumNotEnough,
    RaftError,
)
from raftkit_core.requests.query_watch import QueryWatch
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.requests.writes import Writes
from raftkit_core.runtime.metrics import Wait
from raftkit_core.runtime.views import LeaderView
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import KvCommand, Transaction, WriteResult
from raftkit_core.types.log_id import index_of
from raftkit_core.types.metrics import RaftMetrics
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.util.cancel_scope import CancelScope
from raftkit_core.util.loop_thread import LoopThread
from raftkit_core.util.spans import traced
from raftkit_core.util.timeouts import checked_timeout


class Leadership:
    """One period in which this node leads, from when it has applied everything that earlier leaders committed. Call a
    replicated class through it as through a node: ``await Room(leadership).leave(who)``."""

    __slots__ = ("_core", "_period", "_reads", "_writes", "condition", "leader_id", "term")

    def __init__(self, core: LeaderView, reads: LinearizableReads, writes: Writes) -> None:
        first = core.engine.noop_log_id
        assert first is not None, "only a leader has a leadership"
        self._core = core
        self._reads = reads
        self._writes = writes
        self._period = core.engine.period
        self.condition = WriteCondition(leader_id=first.leader_id)
        """A write condition that is met only during this leadership."""
        self.leader_id: NodeId = first.leader_id.node_id
        self.term = first.term

    @property
    def _machine_name(self) -> str:
        return self._core.worker.machine.name

    @property
    def is_current(self) -> bool:
        """Whether the period lasts, as far as this node knows. Another node may have been elected meanwhile."""
        return self._core.fatal is None and self._core.engine.period == self._period

    def steady_since(self) -> float | None:
        """Since when, by ``host.now()``, this node has had a quorum without a gap or a pause of its process; None if it
        has none now. Count a client's silence only from that time, because it may have failed to reach this node
        before."""
        return self._core.leading.follow(self._core.clock.monotonic()) if self.is_current else None

    def _steady_seconds_at(self, moment: float) -> float:
        """The sum of this node's steady times up to ``moment``, since which there has been no gap."""
        now = self._core.clock.monotonic()
        self._core.leading.follow(now)
        return self._core.leading.steady_seconds - (now - moment)

    def cluster_time_ms(self) -> int:
        """The cluster time that a command would get now. Raises: ForwardToLeader."""
        return self._reads.time.now_ms()

    async def commit_time(self, max_age_ms: int, timeout: float | None = WRITE_TIMEOUT) -> None:
        """Commit an entry that does nothing, unless one was applied in the last ``max_age_ms``. The next leader's
        cluster time continues from the last entry. Raises: ForwardToLeader, QuorumNotEnough, Overloaded."""
        await self._reads.time.refresh(max_age_ms, checked_timeout(timeout))

    @overload
    async def write(self, command: KvCommand, *, timeout: float | None = ...) -> ClientWriteResponse[WriteResult]: ...
    @overload
    async def write(
        self, command: Transaction, *, timeout: float | None = ...
    ) -> ClientWriteResponse[tuple[WriteResult, ...]]: ...
    @overload
    async def write(self, command: Any, *, timeout: float | None = ...) -> ClientWriteResponse: ...
    async def write(self, command: Any, *, timeout: float | None = WRITE_TIMEOUT) -> ClientWriteResponse:
        """Write ``command`` only if this leadership still lasts, so that no other leader can have written anything
        since it began.

        Raises: LeadershipLost if the leadership is over (nothing was written); otherwise the errors of
        ``Raft.client_write``.
        """
        try:
            return await self._writes.write_here(command, timeout, self.condition)
        except (ForwardToLeader, ConditionFailed) as error:
            raise LeadershipLost(
                f"{self.leader_id} no longer leads in term {self.term}; nothing was written",
                hint="stop the work that needs leadership: another node may lead already",
            ) from error

    async def write_many(
        self, commands: Iterable[Any], *, timeout: float | None = WRITE_TIMEOUT
    ) -> list[ClientWriteResponse | RaftError]:
        """As ``Raft.client_write_many``, but only within this leadership."""
        return await self._writes.append_commands(commands, timeout, self.condition)

    async def read(
        self,
        fn_or_query: Any,
        consistency: AnyReadPolicy | None = None,
        *,
        timeout: float | None = WRITE_TIMEOUT,
    ) -> Any:
        """As ``Raft.read``."""
        return await self._reads.read(fn_or_query, chosen_policy(consistency), timeout)

    def watch_query(self, query: Any, consistency: AnyReadPolicy | None = None) -> QueryWatch:
        """As ``Raft.watch_query``."""
        return self._reads.watch(query, chosen_policy(consistency))


@traced()
class LeadershipTerm(Leadership):
    """A leadership with a fencing ``token``, which grows with every new leadership in the cluster. Send it with each
    request to other systems, and let them refuse smaller tokens."""

    __slots__ = ("_thread", "token")

    def __init__(self, core: LeaderView, reads: LinearizableReads, writes: Writes) -> None:
        super().__init__(core, reads, writes)
        self.token = core.worker.system.tokens.base + index_of(core.engine.noop_log_id)
        self._thread: LoopThread | None = None
        """The thread of the node, if that is a ``SyncRaft``."""

    def _for_class(self) -> LeadershipTerm | _BlockingTerm:
        return self if self._thread is None or self._thread.is_current else _BlockingTerm(self, self._thread)

    @property
    def is_valid(self) -> bool:
        """Whether this node still leads and its read lease is valid. The lease is the time after a quorum's last
        response during which no other leader can be elected."""
        return self.seconds_left > 0

    @property
    def seconds_left(self) -> float:
        """Seconds until the leader's read lease expires, unless peers renew it by responding; 0 or less if it has
        expired or this node no longer leads."""
        now = self._core.clock.monotonic()
        return self._core.engine.read_lease_until(now) - now if self.is_current else 0.0

    def raise_if_lost(self) -> None:
        """Raise ``LeadershipLost`` unless :attr:`is_valid` is true."""
        if not self.is_valid:
            raise LeadershipLost(
                f"{self.leader_id} no longer leads in term {self.term}",
                hint="stop the work that needs leadership: another node may lead already",
            )


class _BlockingTerm(Blocking):
    """The connection of a replicated class that a thread calls through ``SyncRaft.leadership()``."""

    def __init__(self, term: LeadershipTerm, thread: LoopThread) -> None:
        self._term = term
        self._thread = thread

    def _run(self, call: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        return self._thread.run(call(self._term))

    def _in_thread(self) -> AbstractContextManager[tuple[Any, LoopThread]]:
        return nullcontext((self._term, self._thread))

    write = blocking(Leadership.write)
    read = blocking(Leadership.read)

    def watch_query(self, query: Any, consistency: AnyReadPolicy | None = None) -> Generator[Any]:
        return self._thread.iterated(lambda: self._term.watch_query(query, consistency))


class _Watcher:
    """Cancels the body of an ``async with hold_leadership(...)`` when the leader's lease expires, or before a
    leadership transfer ends the lease."""

    def __init__(self, core: LeaderView, held: LeadershipTerm) -> None:
        self._core = core
        self._held = held
        self._cancel_scope = CancelScope()
        self._timer: asyncio.TimerHandle | None = None
        self.lost = False
        core.watch_lease(self.check)
        self.check()

    def check(self) -> None:
        if self.lost:
            return
        left = self._held.seconds_left
        if left <= 0:
            self.lost = True
            self._cancel_scope.request()
            self._forget()
        elif self._timer is None or self._timer.cancelled() or self._timer.when() <= asyncio.get_running_loop().time():
            self._timer = asyncio.get_running_loop().call_later(left, self.check)

    def stop(self) -> bool:
        """Stop watching, at the end of the block. Returns whether this watcher, and nothing else, cancelled the
        block."""
        self._forget()
        return self._cancel_scope.withdraw()

    def _forget(self) -> None:
        self._core.unwatch_lease(self.check)
        if self._timer is not None:
            self._timer.cancel()


TOKENS_TIMEOUT = 5.0
LEADERSHIP_RETRY_SECONDS = 0.05
INTERIM_TIMEOUTS = 3
"""For this many election timeouts, a new leader with priority 0 expects to transfer leadership, and starts no job."""


def _is_interim(core: LeaderView, now: float) -> bool:
    """Whether this leader is about to transfer its leadership, so that a job would only be cancelled."""
    members = core.engine.effective
    config = core.engine.config
    if not members.is_voter(config.id):
        return True
    if not members.preferred_to(config.id) or members.nodes[config.id].priority > 0:
        return False
    since = core.leading.follow(now)
    return since is not None and now - since < INTERIM_TIMEOUTS * config.election_timeout_max


@asynccontextmanager
async def hold_leadership(
    core: LeaderView,
    reads: LinearizableReads,
    writes: Writes,
    wait: Wait,
    are_tokens_raised: Callable[[float], Awaitable[bool]],
) -> AsyncIterator[LeadershipTerm]:
    """Run the body of an ``async with`` only while this node leads. Waits until this node leads, has applied its own
    first entry and has a valid read lease; cancels the body when the lease ends.

    ``are_tokens_raised(timeout)`` makes sure that fencing tokens exceed those of any cluster that this one was restored
    from. It returns True at once if nothing has to be done; otherwise it commits a higher base for the tokens and
    returns False.

    Raises: LeadershipLost if the lease ended inside the body; WaitTimeout if this node does not become leader in time;
    Stopped if it has stopped.
    """

    def leads(m: RaftMetrics) -> bool:
        now = core.clock.monotonic()
        has_lease = core.fatal is None and core.engine.read_lease_until(now) > now
        return has_lease and core.leading.is_ready and not _is_interim(core, now)

    while True:
        await wait.metrics(leads, "leadership")
        try:
            if await are_tokens_raised(TOKENS_TIMEOUT):
                break
        except ForwardToLeader, QuorumNotEnough, NotApplied, OutcomeUnknown:
            await asyncio.sleep(LEADERSHIP_RETRY_SECONDS)  # this node may have lost leadership: wait again
    held = LeadershipTerm(core, reads, writes)
    watcher = _Watcher(core, held)
    cancelled: asyncio.CancelledError | None = None
    try:
        yield held
    except asyncio.CancelledError as error:
        cancelled = error
    finally:
        is_ours = watcher.stop()
    if cancelled is not None and not is_ours:
        raise cancelled
    if watcher.lost:
        raise LeadershipLost(
            f"{held.leader_id} lost its read lease in term {held.term}; the block was cancelled",
            hint="enter again: it waits until this node leads",
        ) from cancelled
