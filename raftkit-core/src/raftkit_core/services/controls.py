"""Controls of a running node: triggering actions by hand, changing settings, running code only while the node leads,
and exporting and importing snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol, overload

from raftkit_core.config import AnyReadPolicy, chosen_policy
from raftkit_core.errors import (
    ConditionFailed,
    ForwardToLeader,
    LeadershipLost,
    NotApplied,
    OutcomeUnknown,
    QuorumNotEnough,
    WaitTimeout,
)
from raftkit_core.runtime.metrics import Wait
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.services.peer_rpc import PeerService
from raftkit_core.sessions.client import WRITE_TIMEOUT
from raftkit_core.storage.interface import RaftSnapshotStorage
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.ids import NodeId
from raftkit_core.types.kv import KvCommand, Transaction, WriteResult
from raftkit_core.types.log_id import LogId, index_of
from raftkit_core.types.messages import InstallSnapshotRequest, InstallSnapshotResponse
from raftkit_core.types.metrics import RaftMetrics
from raftkit_core.types.response import ClientWriteResponse
from raftkit_core.types.snapshot import SnapshotSource
from raftkit_core.types.vote import Vote
from raftkit_core.util.cancel_scope import CancelScope
from raftkit_core.util.timeouts import seconds_for_bytes, within

TRANSFER_TIMEOUT = 5.0


class Trigger:
    """Makes the node start an action now instead of on schedule: an election, heartbeat, snapshot, log purge or
    leadership transfer."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core

    def elect(self) -> None:
        """Start an election. Has no effect on a leader, on a learner, or while a leader's lease that this node has
        acknowledged may still be running."""
        self._core.call(self._core.engine.handle_elect)

    def heartbeat(self) -> None:
        self._core.call(self._core.engine.handle_trigger_heartbeat)

    def snapshot(self) -> None:
        self._core.call(lambda now: self._core.engine.handle_trigger_snapshot())

    def purge_log(self, upto: int) -> None:
        """Delete log entries up to index ``upto``. Only entries that the snapshot covers, or that a durable state
        machine has applied, are deleted."""
        self._core.call(self._core.engine.handle_trigger_purge, upto)

    def transfer_leader(self, to: NodeId | None = None) -> None:
        self._core.ask(TRANSFER_TIMEOUT, self._core.engine.handle_transfer_leader, to)


class RuntimeConfig:
    """Settings that may change while the node runs."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core

    def tick(self, on: bool) -> None:
        """Switch the node's timer on or off. While it is off, the node starts no elections and sends no heartbeats."""
        self._core.check_running()
        self._core.tick_enabled = on

    def heartbeat(self, on: bool) -> None:
        self._core.check_running()
        self._core.engine.config.enable_heartbeat = on

    def elect(self, on: bool) -> None:
        """Switch automatic elections on or off. ``initialize`` and ``trigger().elect()`` start an election either
        way."""
        self._core.check_running()
        self._core.engine.config.enable_elect = on


class ReadsAndWrites(Protocol):
    """The methods of :class:`~raftkit_core.node.raft.Raft` that a :class:`LeadershipTerm` calls."""

    @property
    def client_write(self) -> Callable[..., Awaitable[ClientWriteResponse]]: ...

    @property
    def read(self) -> Callable[..., Awaitable[Any]]: ...


class LeadershipTerm:
    """One period in which this node leads. ``token`` is a fencing token that grows with every new leadership in the
    cluster. Send it with each request to other systems, and let them refuse smaller tokens."""

    __slots__ = ("_core", "_raft", "_session", "condition", "leader_id", "term", "token")

    def __init__(self, core: RaftCore, session: int, noop: LogId, raft: ReadsAndWrites) -> None:
        self._core = core
        self._session = session
        self._raft = raft
        self.condition = WriteCondition(leader_id=noop.leader_id)
        """A write condition that is met only during this leadership."""
        self.leader_id: NodeId = noop.leader_id.node_id
        self.term = noop.term
        self.token = core.worker.system.tokens.base + noop.index

    @property
    def _machine_name(self) -> str:
        return self._core.worker.machine.name

    @property
    def is_valid(self) -> bool:
        """Whether this node still leads and its read lease is valid. The lease is the time after a quorum's last
        response during which no other leader can be elected."""
        return self.seconds_left > 0

    @property
    def seconds_left(self) -> float:
        """Seconds until the leader's read lease expires, unless peers renew it by responding; 0 or less if it has
        expired or this node no longer leads."""
        core = self._core
        if core.fatal is not None or core.engine.session != self._session:
            return 0.0
        now = core.clock.monotonic()
        return core.engine.read_lease_until(now) - now

    def raise_if_lost(self) -> None:
        """Raise ``LeadershipLost`` unless :attr:`is_valid` is true."""
        if not self.is_valid:
            raise LeadershipLost(
                f"{self.leader_id} no longer leads in term {self.term}", hint="another node may lead already"
            )

    @overload
    async def write(self, command: KvCommand, *, timeout: float = ...) -> ClientWriteResponse[WriteResult]: ...
    @overload
    async def write(
        self, command: Transaction, *, timeout: float = ...
    ) -> ClientWriteResponse[tuple[WriteResult, ...]]: ...
    @overload
    async def write(self, command: Any, *, timeout: float = ...) -> ClientWriteResponse: ...
    async def write(self, command: Any, *, timeout: float = WRITE_TIMEOUT) -> ClientWriteResponse:
        """Write ``command`` only if this leadership still lasts, so that no other leader can have written anything
        since it began.

        Raises: LeadershipLost if the leadership is over (nothing was written); otherwise the errors of
        ``Raft.client_write``.
        """
        try:
            return await self._raft.client_write(command, timeout=timeout, condition=self.condition)
        except (ForwardToLeader, ConditionFailed) as error:
            raise LeadershipLost(
                f"{self.leader_id} no longer leads in term {self.term}; nothing was written",
                hint="another node may lead already",
            ) from error

    async def read(
        self,
        fn_or_query: Any,
        policy: AnyReadPolicy | None = None,
        *,
        consistency: AnyReadPolicy | None = None,
        timeout: float = WRITE_TIMEOUT,
    ) -> Any:
        """As ``Raft.read``."""
        return await self._raft.read(fn_or_query, chosen_policy(consistency, policy), timeout=timeout)


class _Watcher:
    """Cancels the body of an ``async with hold_leadership(...)`` when the leader's lease expires, or before a
    leadership transfer ends the lease."""

    def __init__(self, core: RaftCore, held: LeadershipTerm) -> None:
        self._core = core
        self._held = held
        self._cancel_scope = CancelScope()
        self._timer: asyncio.TimerHandle | None = None
        self.lost = False
        core.lease_watchers[self.check] = None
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
        self._core.lease_watchers.pop(self.check, None)
        if self._timer is not None:
            self._timer.cancel()


TOKENS_TIMEOUT = 5.0
PAUSE_SECONDS = 0.05


@asynccontextmanager
async def hold_leadership(
    core: RaftCore, wait: Wait, raft: ReadsAndWrites, are_tokens_raised: Callable[[float], Awaitable[bool]]
) -> AsyncIterator[LeadershipTerm]:
    """Run the body of an ``async with`` only while this node leads. Waits until this node leads, has applied its own
    first entry and has a valid read lease; cancels the body when the lease ends.

    ``are_tokens_raised(timeout)`` makes sure that fencing tokens exceed those of any cluster that this one was restored
    from. It returns True at once if nothing has to be done; otherwise it commits a higher base for the tokens and
    returns False.

    Raises: LeadershipLost if the lease ended inside the body; WaitTimeout if this node does not become leader in time.
    """

    def leads(m: RaftMetrics) -> bool:
        noop = core.engine.noop_log_id
        now = core.clock.monotonic()
        return noop is not None and index_of(m.last_applied) >= noop.index and core.engine.read_lease_until(now) > now

    while True:
        await wait.metrics(leads, "leadership")
        try:
            if await are_tokens_raised(TOKENS_TIMEOUT):
                break
        except (ForwardToLeader, QuorumNotEnough, NotApplied, OutcomeUnknown):
            await asyncio.sleep(PAUSE_SECONDS)  # this node may have lost leadership: wait again
    noop = core.engine.noop_log_id
    assert noop is not None, "wait.metrics() checked this, and nothing ran since"
    held = LeadershipTerm(core, core.engine.session, noop, raft)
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


OPEN_TIMEOUT = 5.0


class FullSnapshots:
    """Implements ``Raft.get_snapshot`` and ``Raft.install_full_snapshot``; their docstrings describe the behaviour."""

    def __init__(self, core: RaftCore, snapshots: RaftSnapshotStorage, service: PeerService) -> None:
        self._core = core
        self._snapshots = snapshots
        self._service = service

    async def published(self) -> SnapshotSource | None:
        self._core.check_running()
        held = self._core.engine.state.snapshot
        # Opening a snapshot reads all of it, so the timeout grows with its size.
        seconds = seconds_for_bytes(OPEN_TIMEOUT, 0 if held is None else held.size_bytes)
        try:
            return await within(self._snapshots.source(), seconds, "opening the snapshot")
        except TimeoutError as error:
            raise WaitTimeout(str(error), hint="look at the disk of the snapshots") from None

    async def install(self, vote: Vote, snapshot: SnapshotSource, timeout: float) -> InstallSnapshotResponse:
        self._core.check_running()
        request = InstallSnapshotRequest(vote, snapshot.meta)
        node = self._core.engine.effective.nodes.get(vote.node_id)
        peer = PeerIdentity(vote.node_id, "" if node is None or node.store_id is None else node.store_id)
        installing = self._service.install_snapshot(request, 0, snapshot.open(0), peer)
        try:
            return await within(installing, timeout, "installing the snapshot")
        except TimeoutError as error:
            raise OutcomeUnknown(str(error), hint="look at: raftkit status") from None


__all__ = ["RuntimeConfig", "Trigger"]
