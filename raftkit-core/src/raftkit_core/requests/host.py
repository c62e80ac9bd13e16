"""The door through which a service, raftkit's own or a plugin's, reaches its node."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import Any

import msgspec

from raftkit_core.config import AnyReadPolicy, chosen_policy
from raftkit_core.errors import (
    BadRequest,
    Fatal,
    ForwardToLeader,
    LeadershipLost,
    OutcomeUnknown,
    PluginError,
    RaftError,
    WaitTimeout,
)
from raftkit_core.replicated.schema import plain_call
from raftkit_core.requests.forwarding import TRANSPORT_GRACE_SECONDS, Forwarder
from raftkit_core.requests.jobs import Job, Jobs, checked
from raftkit_core.requests.leadership import Leadership, LeadershipTerm
from raftkit_core.requests.query_watch import QueryWatch
from raftkit_core.requests.reads import LinearizableReads
from raftkit_core.requests.writes import Writes
from raftkit_core.runtime.fair_queue import JobCondition
from raftkit_core.runtime.views import LeaderView
from raftkit_core.runtime.write_limit import Quota
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import index_of
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.util.timeouts import cancelled

log = logging.getLogger("raftkit.runtime")

LeaderJob = Callable[[LeadershipTerm], Awaitable[None]]

RESTART_SECONDS = 1.0
RESTART_SECONDS_MAX = 30.0


class ServiceHost:
    """What a service gets of its node. A service is a class or function that takes the host, and registers its
    operations and jobs with it. Times are in seconds."""

    def __init__(
        self, core: LeaderView, jobs: Jobs, forwarder: Forwarder, reads: LinearizableReads, writes: Writes
    ) -> None:
        self._core = core
        self._jobs = jobs
        self._forwarder = forwarder
        self._reads = reads
        self._writes = writes
        self.node_id = core.engine.config.id
        self.config = core.config
        self.machine = core.worker.machine
        """The state machine. Read its state with :meth:`read` or :meth:`inspect`."""

    @property
    def level(self) -> int:
        """The feature version of the state machine, as far as this node has applied the log."""
        return self._core.worker.system.level(self.machine.name)

    def now(self) -> float:
        """The time on this node's monotonic clock."""
        return self._core.clock.monotonic()

    def handle[Op: msgspec.Struct](
        self, kind: type[Op], handler: Callable[[Op, float], Awaitable[Any]], result: Any, *, idempotent: bool = False
    ) -> None:
        """Let ``handler(operation, timeout)`` run the operations of the type ``kind``, a struct whose tag names it
        between nodes. ``result`` is the type that the handler returns. If the handler raises ``ForwardToLeader``, the
        leader gets the operation. An ``idempotent`` operation is sent again if its response is lost.

        Raises: PluginError if ``kind`` has no tag, or one that is taken.
        """
        self._forwarder.handle(kind, handler, result, idempotent=idempotent)

    def run(self, job: Job, name: str) -> None:
        """Run ``job()`` on this node, from its start until its shutdown. If the job fails, the node stops."""
        self._jobs.run(checked(job), name)

    def while_leading(self, job: LeaderJob, name: str) -> None:
        """Run ``job(leadership)`` whenever this node leads. An application's job runs as in a block of
        ``raft.leadership()``: it has a fencing token, and is cancelled before another node can lead.

        If it raises a ``RaftError``, as any write may, it starts again after a heartbeat interval. Any other error is
        logged and shown by ``raftkit health``, and the job starts again after a pause of 1 to 30 s.
        """
        self._jobs.run(partial(self._follow_periods, checked(job), name), f"{name}-periods")

    async def _follow_periods(self, job: LeaderJob, name: str) -> None:
        """raftkit's own jobs act only through the log, so they need no lease and last for the whole period."""
        core = self._core
        while core.fatal is None:
            core.leading.follow(self.now())
            changed = core.leading.changed
            task = None
            if core.engine.is_leader:
                task = self._jobs.spawn(self._lead(job, name), f"{name}-{self.node_id}")
            await changed.wait()
            await cancelled(task)

    async def _lead(self, job: LeaderJob, name: str) -> None:
        core = self._core
        logged = None
        await core.worker.wait_applied(index_of(core.engine.noop_log_id))
        while core.leading.is_ready and core.fatal is None:
            leadership = LeadershipTerm(core, self._reads, self._writes)
            leadership.condition = JobCondition(leader_id=leadership.condition.leader_id)
            try:
                return await job(leadership)
            except RaftError as error:
                logged = self._log_restart(name, error, logged)
            await asyncio.sleep(core.engine.config.heartbeat_interval)

    def _log_restart(self, name: str, error: RaftError, logged: str | None) -> str | None:
        """Log an unexpected error, unless it has the code ``logged``. Returns the code that was logged last."""
        if isinstance(error, Fatal | LeadershipLost | WaitTimeout) or error.retryable or error.code == logged:
            return logged
        log.warning("node %s starts its job %s again: %s", self.node_id, name, error)
        return error.code

    def on_close(self, close: Callable[[], Awaitable[None]]) -> None:
        """Await ``close()`` at the shutdown, for at most 15 s. The jobs have ended then, but the node still runs."""
        self._jobs.closers.append(checked(close))

    async def call(self, operation: msgspec.Struct, timeout: float = WRITE_TIMEOUT) -> Any:
        """As ``Raft.call``."""
        return await self._forwarder.call(operation, timeout)

    async def ask(self, node: NodeId, operation: msgspec.Struct, timeout: float = WRITE_TIMEOUT) -> Any:
        """Run ``operation`` on the member ``node``, which may be this node, with one attempt.

        Raises: Unreachable; OutcomeUnknown; ForwardToLeader if ``node`` is not a member; the operation's own errors.
        """
        return await self._forwarder.ask(node, operation, timeout)

    async def leadership(self, timeout: float = WRITE_TIMEOUT) -> Leadership:
        """Confirm, by its lease or a quorum, that this node leads and has applied all that is committed. A handler
        that must run on the leader begins with this.

        Raises: ForwardToLeader, QuorumNotEnough, WaitTimeout; Diverged if this node's state is not trusted.
        """
        period = self._core.engine.period
        await self._reads.ensure_leading(timeout)
        self._core.check_running()
        if period == 0 or self._core.engine.period != period:
            raise ForwardToLeader(f"{self.node_id} lost leadership meanwhile")
        self._core.check_readable()
        return Leadership(self._core, self._reads, self._writes)

    def watch_query(self, query: Any, consistency: AnyReadPolicy | None = None) -> QueryWatch:
        """As ``Raft.watch_query``."""
        return self._reads.watch(query, chosen_policy(consistency))

    async def write(self, command: Any, *, timeout: float = WRITE_TIMEOUT) -> ClientWriteResponse:
        """As ``Raft.write``. With this and :meth:`read`, ``Room(host)`` calls a replicated class on any node."""
        return await self._writes.write(command, None, timeout)

    async def read(
        self,
        fn_or_query: Any,
        consistency: AnyReadPolicy | None = None,
        *,
        timeout: float = WRITE_TIMEOUT,
    ) -> Any:
        """As ``Raft.read``."""
        return await self._reads.read(fn_or_query, chosen_policy(consistency), timeout)

    async def inspect[T](self, function: Callable[[Any], T]) -> T:
        """Return ``function(machine)``, called while no entry is being applied. The state may lag behind the leader's.
        This waits as long as the state machine is busy. Raises: Diverged, Overloaded."""
        self._core.check_readable()
        return await self._core.worker.between_batches(partial(function, self.machine))

    @contextmanager
    def on_applied(self, callback: Callable[[Sequence[Any]], object]) -> Iterator[None]:
        """Within the ``with`` block, call ``callback(results)`` whenever this node has applied a batch of entries, with
        what the state machine has returned, and with no results when it has installed a snapshot. It must be quick,
        such as setting an event, and change nothing. If it raises, the node stops."""
        self._core.watch_results(callback)
        try:
            yield
        finally:
            self._core.unwatch_results(callback)

    @contextmanager
    def quota(
        self, is_used_up: Callable[[], bool], needs: Callable[[Any], bool], error: Callable[[], RaftError]
    ) -> Iterator[None]:
        """Within the ``with`` block, and while ``is_used_up()``, keep each new command for which ``needs(command)`` is
        true out of the log. Its caller gets ``error()``. ``is_used_up`` runs before each append and must be quick.

        For a replicated class, ``type(command).__name__`` is the method's name, and the arguments are the command's
        attributes; a due timer is a command named ``Fire``. If ``needs`` raises, the command is refused. Locks,
        sessions and retries of applied writes always pass.
        """
        quota = Quota(is_used_up, lambda command: needs(plain_call(command)), error)
        self._core.write_limit.add_quota(quota)
        try:
            yield
        finally:
            self._core.write_limit.remove_quota(quota)


class PluginHost(ServiceHost):
    """The host of an application's services. Their mistakes show on the caller's own node as they would on another."""

    def __init__(
        self,
        core: LeaderView,
        jobs: Jobs,
        forwarder: Forwarder,
        reads: LinearizableReads,
        writes: Writes,
        hold: Callable[[float], AbstractAsyncContextManager[LeadershipTerm]],
    ) -> None:
        super().__init__(core, jobs, forwarder, reads, writes)
        self._hold = hold

    async def _follow_periods(self, job: LeaderJob, name: str) -> None:
        """An application's job may act outside the cluster, so it runs only within the lease."""
        core = self._core
        logged = None
        finished_period = 0
        pause = RESTART_SECONDS
        while core.fatal is None and not self._jobs.is_closed:
            core.leading.follow(self.now())
            if core.engine.period in (0, finished_period):
                await core.leading.changed.wait()
                continue
            try:
                async with self._hold(core.engine.config.election_timeout_max) as leadership:
                    await job(leadership)
                finished_period = core.engine.period
            except RaftError as error:
                logged = self._log_restart(name, error, logged)
                await asyncio.sleep(core.engine.config.heartbeat_interval)
            except Exception as error:  # stopping the node would only pass the error on to the next leader
                pause = min(2 * pause, RESTART_SECONDS_MAX) if name in self._jobs.failing else RESTART_SECONDS
                self._jobs.report_failure(name, error)
                await asyncio.sleep(pause)

    def handle[Op: msgspec.Struct](
        self, kind: type[Op], handler: Callable[[Op, float], Awaitable[Any]], result: Any, *, idempotent: bool = False
    ) -> None:
        async def run(operation: Op, timeout: float) -> Any:
            operation = _as_received(operation, kind, BadRequest(f"the fields of {kind.__name__} have other types"))
            try:
                async with asyncio.timeout(timeout + TRANSPORT_GRACE_SECONDS / 2):
                    value = await handler(operation, timeout)
            except RaftError:
                raise
            except TimeoutError:
                raise OutcomeUnknown(f"the handler of {kind.__name__} on {self.node_id} has timed out") from None
            except Exception as error:
                log.exception("node %s: the handler of %s has failed", self.node_id, kind.__name__)
                raise PluginError(
                    f"the handler of {kind.__name__} has failed: {type(error).__name__}",
                    hint=f"the log of {self.node_id} has the traceback",
                    outcome="unknown",
                ) from error
            wrong = PluginError(f"the handler of {kind.__name__} has returned another type", outcome="applied")
            return _as_received(value, result, wrong)

        self._forwarder.handle(kind, run, result, idempotent=idempotent, checks_fields=True)


def _as_received(value: Any, kind: Any, error: RaftError) -> Any:
    try:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)
    except (msgspec.MsgspecError, TypeError, OverflowError) as cause:
        raise type(error)(f"{error.message}: {cause}", outcome=error.outcome) from cause


Service = Callable[[ServiceHost], object]
"""A class or function that takes the host. It does no I/O, and is called before the node serves."""

__all__ = ["Service"]
