"""Linearizable reads: get a log position confirmed by a quorum, then wait until this node has applied it.

A follower asks the leader for the position, in one call for all waiting reads. A read joins only a call that has not
been sent yet: an earlier one may return a position older than a write that this reader has already seen acknowledged.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from raftkit_core.client.migration_gate import MigrationGate
from raftkit_core.config import ReadPolicy
from raftkit_core.engine.engine import Engine
from raftkit_core.errors import (
    ForwardToLeader,
    QuorumNotEnough,
    RaftError,
    RPCError,
    RPCTimeout,
    Stopped,
    StorageError,
    WaitTimeout,
)
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.network.reply import Reply
from raftkit_core.requests.cluster_time import CURRENT_MS, ClusterTime
from raftkit_core.requests.forwarding import TRANSPORT_GRACE_SECONDS
from raftkit_core.requests.queries import query_caller
from raftkit_core.requests.query_queue import BLOCKING_SECONDS, QueryQueue
from raftkit_core.requests.query_watch import RUN_SECONDS, QueryWatch, SharedWatches
from raftkit_core.runtime.pending import WaitingClients
from raftkit_core.runtime.views import PeersView, QueueView, WriteLimitView
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.state_machine.classes import ClassMachine
from raftkit_core.types.ids import RequestId
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import ReadIndexRequest, ReadIndexResponse
from raftkit_core.util.timeouts import checked_timeout, within


class _View(QueueView, PeersView, WriteLimitView, Protocol):
    pass


class ClassQueries(Protocol):
    """Runs the queries of a replicated class; ``services/classes/queries.py`` describes the methods."""

    @property
    def machine(self) -> ClassMachine: ...

    async def answer(self, query: Any, deadline: float, refresh_time: Callable[[], Awaitable[None]] | None) -> Any: ...

    def close(self) -> None: ...


class SharedReadIndex:
    """Combines the reads on this node into shared read-index calls to the leader.

    For each read policy, one call runs at a time, and reads that arrive meanwhile share the next one. That next call
    waits at most ``max_wait`` seconds for the running one, which may be lost.
    """

    def __init__(
        self,
        waiting: WaitingClients,
        now: Callable[[], float],
        ask: Callable[[ReadPolicy], Awaitable[LogId | None]],
        max_wait: float,
    ) -> None:
        self._waiting = waiting
        self._now = now
        self._ask = ask
        self._max_wait = max_wait
        self._gathering: dict[ReadPolicy, list[RequestId]] = {}
        """Reads that share the next call."""
        self._last: dict[ReadPolicy, asyncio.Task[None]] = {}
        self._tasks: dict[asyncio.Task[None], None] = {}

    async def position(self, policy: ReadPolicy, timeout: float) -> LogId | RaftError | None:
        """Return the log id that this node must have applied before it reads, as determined by the leader after this
        call began. If the request to the leader fails, every read that shares it gets the error as its return value.

        Raises: RPCTimeout after ``timeout``.
        """
        request_id, reply = self._waiting.new_request(self._now() + timeout)
        gathering = self._gathering.get(policy)
        if gathering is None:
            self._gathering[policy] = [request_id]
            before = self._last.get(policy)
            task = self._last[policy] = asyncio.Task(self._call(policy, before))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
        else:
            gathering.append(request_id)
        found: tuple[LogId | RaftError | None] = await reply
        return found[0]

    async def _call(self, policy: ReadPolicy, before: asyncio.Task[None] | None) -> None:
        if before is not None and not before.done():
            await asyncio.wait((before,), timeout=self._max_wait)
        joined = self._gathering.pop(policy)
        try:
            found: LogId | RaftError | None = await self._ask(policy)
        except RaftError as error:
            found = error
        except Exception as error:
            for request_id in joined:
                self._waiting.respond(request_id, error)
            return
        for request_id in joined:
            # An error is passed as a value, because raising it in many tasks would grow its traceback.
            self._waiting.respond(request_id, (found,))

    async def close(self) -> None:
        """Cancel the calls in progress. The node has already answered the waiting reads."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


READ_INDEX_TIMEOUT = 2.0
READ_RETRY_SECONDS = 0.05
WITH_TIME = "read_index_and_time"
"""The policy in a follower's request if the reader also needs a current cluster time."""


class LinearizableReads:
    """Confirms that local reads are linearizable, on the leader or by asking it."""

    def __init__(self, core: _View) -> None:
        self._core = core
        self._loop = asyncio.get_running_loop()
        max_wait = core.engine.config.heartbeat_interval
        self._shared = SharedReadIndex(core.waiting, core.stalls.now, self._ask_read_index, max_wait)
        ask_with_time = partial(self._ask_read_index, with_time=True)
        self._shared_with_time = SharedReadIndex(core.waiting, core.stalls.now, ask_with_time, max_wait)
        self.time = ClusterTime(core)
        self._queue = QueryQueue(core)
        self._queries: ClassQueries | None = None
        self._watched: SharedWatches | None = None
        self.gate: MigrationGate | None = None
        """Holds the queries and commands of a class that runs on the leader, whose services set this and the next."""
        self.wait_for_date: Callable[[float], Awaitable[None]] | None = None

    def use_class(self, queries: ClassQueries, watched: SharedWatches) -> None:
        """Leave the queries of a replicated class to its services."""
        self._queries = queries
        self._watched = watched

    def watch(self, query: Any, policy: ReadPolicy, from_revision: int = 0) -> QueryWatch:
        """Watch a query; ``Raft.watch_query`` describes the behaviour."""
        return QueryWatch(
            lambda how: self.read(query, how, WRITE_TIMEOUT, RUN_SECONDS),
            self._core.worker,
            policy,
            from_revision,
            self._core.contact.check_once_joined,
            None if self._watched is None or callable(query) else (self._watched, query),
        )

    async def close(self) -> None:
        """Cancel the calls to the leader, and give up the queries that still run."""
        if self._queries is not None:
            self._queries.close()
        await self._shared.close()
        await self._shared_with_time.close()

    async def read_log_id(self, policy: ReadPolicy, timeout: float | None) -> tuple[LogId, LogId | None]:
        """Leader only: the log id after which a read is linearizable, and the last applied one.

        Raises: ForwardToLeader, QuorumNotEnough.
        """
        by_lease = policy is ReadPolicy.LEASE
        try:
            read_log_id: LogId = await self._core.read(checked_timeout(timeout), by_lease)
        except RPCTimeout:
            raise QuorumNotEnough("no quorum confirmed the leader in time; nothing was read") from None
        return read_log_id, self._core.worker.applied

    async def ensure(self, policy: ReadPolicy, timeout: float) -> LogId:
        """Leader only: return once a local read is linearizable. Raises: as read_log_id."""
        loop = self._loop
        deadline = loop.time() + timeout
        read_log_id, _ = await self.read_log_id(policy, timeout)
        await self.wait_applied(read_log_id, max(deadline - loop.time(), 0.001))
        return read_log_id

    async def ensure_leading(self, timeout: float, may_pass: Callable[[int], Awaitable[bool]] | None = None) -> None:
        """As :meth:`ensure` by the lease, but raise ``ForwardToLeader`` as soon as the leadership ends. A call must not
        wait for a state machine that hangs while the next leader counts its caller as silent.

        If applying takes long, ``may_pass(read_index)`` says whether the call can do without; see ``keep_alives``."""
        engine = self._core.engine
        period = engine.period
        deadline = self._loop.time() + timeout
        read_log_id, _ = await self.read_log_id(ReadPolicy.LEASE, timeout)
        while deadline - self._loop.time() > 2 * READ_RETRY_SECONDS:
            with suppress(WaitTimeout):
                return await self.wait_applied(read_log_id, READ_RETRY_SECONDS)
            if engine.period != period:
                raise ForwardToLeader(f"{engine.config.id} lost leadership meanwhile")
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(deadline, self._loop.time() + engine.config.election_timeout_max)):
                    if may_pass is not None and await may_pass(read_log_id.index):
                        return
        await self.wait_applied(read_log_id, max(deadline - self._loop.time(), 0.001))

    def confirm_at_once(self, timeout: float, consistency: str) -> Reply[bool] | None:
        """``NodeAccess.confirm_at_once`` describes the behaviour. With a task, the same reads take 9 to 65 % more
        instructions."""
        is_in_memory = type(self._core.worker.machine) is KvStateMachine
        return self.confirm_without_task(timeout, consistency) if is_in_memory else None

    def confirm_without_task(self, timeout: float, consistency: str) -> Reply[bool] | None:
        """Confirm a read on the leader, or a stale one on any node. If the result is True, the reply's listener may
        read the machine, but must not call the node. False, or None for a reply, means that :meth:`read` is needed.
        Raises: for a stale read, as :meth:`read`."""
        core = self._core
        confirmed: Reply[bool] = Reply()
        if consistency == "stale":
            core.check_readable()
            confirmed.set_result(True)
            return confirmed
        if not core.engine.is_leader or core.contact.should_fail_over:
            return None
        by_lease = consistency == "lease" and core.write_limit.read_pause is None
        if by_lease and (log_id := core.engine._leased_read(core.clock.monotonic())) is not None:
            leased: Reply[LogId] = Reply()
            leased.set_result(log_id)
            self._confirmed(leased, (confirmed, core.stalls.now()))
            return confirmed
        try:
            core.read(timeout, by_lease).then(self._confirmed, (confirmed, core.stalls.now()))
        except RaftError:
            return None
        return confirmed

    def _confirmed(self, position: Reply[LogId], asked: tuple[Reply[bool], float]) -> None:
        core, (confirmed, began) = self._core, asked
        if isinstance(position.outcome, RPCTimeout):
            confirmed.set_exception(self._unconfirmed(position.outcome))
        elif position.failed or core.worker.applied_index < position.outcome.index or core.fatal or core.isolated:
            confirmed.set_result(False)
        else:
            core.stalls.figures.read_index.observe(core.stalls.now() - began)
            confirmed.set_result(True)

    async def wait_applied(self, log_id: LogId | None, timeout: float) -> None:
        if self._core.worker.applied_index >= index_of(log_id):
            return
        try:
            async with asyncio.timeout(timeout):
                await self._core.worker.wait_applied(index_of(log_id))
        except Stopped:
            self._core.check_running()
            raise
        except TimeoutError:
            self._core.check_running()
            raise WaitTimeout(
                f"{log_id} was not applied here in time; applied is {self._core.worker.applied}"
            ) from None

    async def read(
        self, fn_or_query: Any, policy: ReadPolicy, timeout: float | None, extra_seconds: float = 0.0
    ) -> Any:
        """Read from the local state machine; ``Raft.read`` describes the behaviour. The query of a class may take
        ``extra_seconds`` longer."""
        timeout = checked_timeout(timeout)
        core = self._core
        machine = self._core.worker.machine
        core.check_running()
        deadline = self._loop.time() + timeout
        if self.gate is not None and self.gate.holds(fn_or_query):
            timeout = await self.gate.wait(fn_or_query, timeout)
        if policy is not ReadPolicy.STALE:
            await self.confirm(policy, min(timeout, query_caller.get().confirm_seconds))
        is_function = callable(fn_or_query)
        if self._queries is not None and not is_function:
            core.check_readable()
            deadline += extra_seconds
            refresh = None if policy is ReadPolicy.STALE else partial(self.refresh_time, policy, timeout, deadline)
            return await self._queries.answer(fn_or_query, deadline, refresh)
        key = getattr(fn_or_query, "__code__", None) if is_function else type(fn_or_query)
        if was_slow := key in self._queue.slow:
            await self._queue.wait(key, deadline)
        if self._queries is not None:
            await self._queries.machine.settled()
        core.check_readable()
        began = core.stalls.now()
        try:
            if is_function:
                found = core.stalls.run(fn_or_query, machine)
            else:
                found = core.stalls.timed(machine, "query", machine.query_in_steps, fn_or_query)
            if isinstance(found, Awaitable):
                return await self._queue.finish(key, found, deadline, timeout)
        except StorageError as error:
            core.file_faults.machine_has_raised(error)
            raise
        if (seconds := core.stalls.now() - began) > BLOCKING_SECONDS or was_slow:
            self._queue.note_blocking(key, seconds)
        return found

    async def refresh_time(self, policy: ReadPolicy, timeout: float, deadline: float) -> None:
        """Make the applied cluster time and the date current, for a query that reads them. Raises: as
        :meth:`confirm`."""
        left = min(deadline - self._loop.time(), timeout, query_caller.get().confirm_seconds)
        await self.confirm(policy, max(left, 0.001), with_time=True)
        if self.wait_for_date is not None:
            await self.wait_for_date(min(deadline - self._loop.time(), timeout))

    async def confirm(self, policy: ReadPolicy, timeout: float, *, with_time: bool = False) -> None:
        """Return once a local read is linearizable, on any node. With ``with_time``, the applied cluster time is then
        at most ``CURRENT_MS`` older than the call. Raises: QuorumNotEnough, ForwardToLeader, WaitTimeout."""
        loop = self._loop
        began = self._core.stalls.now()
        deadline = loop.time() + timeout
        while True:
            self._core.check_running()
            if self._core.contact.should_fail_over:
                raise self._unconfirmed(ForwardToLeader(f"{self._core.engine.config.id} hears no leader"))
            left = max(deadline - loop.time(), 0.001)
            try:
                if self._core.engine.is_leader:
                    if with_time:
                        await self.time.refresh(CURRENT_MS, left)
                        left = max(deadline - loop.time(), 0.001)
                    await self.ensure(policy, left)
                    error = None
                else:
                    found = await (self._shared_with_time if with_time else self._shared).position(policy, left)
                    error = found if isinstance(found, RaftError) else None
                    if not isinstance(found, RaftError):
                        await self.wait_applied(found, max(deadline - loop.time(), 0.001))
            except (ForwardToLeader, QuorumNotEnough, RPCError) as failed:
                error = failed
            if error is None:
                self._core.stalls.figures.read_index.observe(self._core.stalls.now() - began)
                return
            if not isinstance(error, ForwardToLeader | QuorumNotEnough | RPCError):
                raise error
            if loop.time() + READ_RETRY_SECONDS >= deadline:
                raise self._unconfirmed(error) from error
            await asyncio.sleep(READ_RETRY_SECONDS)

    def _unconfirmed(self, error: RaftError) -> RaftError:
        if not self._core.engine.effective.configs:
            return self._core.contact.no_cluster()
        return QuorumNotEnough(
            f"no leader was confirmed in time: {error.message}",
            hint='see who is missing: raftkit status; stale reads still work: consistency="stale"',
        )

    async def _ask_read_index(self, policy: ReadPolicy, with_time: bool = False) -> LogId | None:
        """Ask the leader once for all waiting reads. Raises: ForwardToLeader; RPCError; as read_log_id."""
        leader = self._core.engine.known_leader
        node = None if leader is None else self._core.engine.effective.nodes.get(leader)
        if leader is None or node is None or leader == self._core.engine.config.id:
            raise ForwardToLeader(f"{self._core.engine.config.id} knows no leader")
        client = self._core.peers.get(leader, node)
        timeout = READ_INDEX_TIMEOUT * self._core.engine.config.timeout_factor
        request = ReadIndexRequest(WITH_TIME if with_time else policy.value, int(timeout * 1000))
        try:
            asked: Awaitable[ReadIndexResponse] = self._core.stalls.call(client, "read_index", request, timeout)
            response = await within(asked, timeout + TRANSPORT_GRACE_SECONDS, f"a call to {leader}")
        except TimeoutError as error:
            self._core.contact.call_failed.set()
            raise RPCTimeout(str(error)) from None
        except RPCError:
            self._core.contact.call_failed.set()
            raise
        return response.read_log_id

    async def serve_read_index(self, request: ReadIndexRequest) -> ReadIndexResponse:
        policy = ReadPolicy.LEASE if request.policy == ReadPolicy.LEASE.value else ReadPolicy.READ_INDEX
        if request.policy == WITH_TIME:
            await self.time.refresh(CURRENT_MS, request.timeout_ms / 1000)
        read_log_id, _ = await self.read_log_id(policy, request.timeout_ms / 1000)
        self._core.notify(self._core.event(Engine.handle_tell_committed))  # no heartbeat may have gone to that follower
        return ReadIndexResponse(read_log_id)
