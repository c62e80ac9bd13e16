"""The parts of ``RaftCore`` that a service may use. A service names the narrowest view that serves it, and the type
checker keeps it from the rest. ``RaftCore`` describes the members."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from raftkit_core.clock import Clock
from raftkit_core.config import Config
from raftkit_core.engine.engine import Engine
from raftkit_core.network.reply import Reply
from raftkit_core.runtime.inbox import Inbox, Request
from raftkit_core.runtime.leader_contact import LeaderContact
from raftkit_core.runtime.leading import Leading
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.peers import PeerTable
from raftkit_core.runtime.pending import WaitingClients
from raftkit_core.runtime.session_expiry import SessionKeeper
from raftkit_core.runtime.stalls import StallDetector
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.runtime.write_limit import WriteLimit
from raftkit_core.types.condition import WriteCondition
from raftkit_core.types.divergence import Divergence
from raftkit_core.types.ids import NodeId
from raftkit_core.types.log_id import LogId
from raftkit_core.types.response import ClientWriteResponse

T = TypeVar("T")


class StateView(Protocol):
    """Looks at the node."""

    config: Config
    engine: Engine
    clock: Clock
    worker: StateMachineWorker
    leading: Leading
    contact: LeaderContact
    stalls: StallDetector
    tick_enabled: bool
    fatal: BaseException | None
    isolated: Divergence | None
    found_wrong: Callable[[NodeId], Divergence | None]

    @property
    def leads_alone(self) -> bool: ...
    def in_contact(self) -> list[NodeId]: ...
    def check_running(self) -> None: ...
    def check_readable(self) -> None: ...
    def fail(self, error: BaseException) -> None: ...


class LoopView(StateView, Protocol):
    """Also gives the loop work."""

    def propose(
        self,
        payload: bytes,
        timeout: float,
        condition: WriteCondition | None = None,
        command: Any = None,
        future: Future[ClientWriteResponse] | None = None,
    ) -> Future[ClientWriteResponse]: ...
    def notify(self, function: Callable[..., None], *arguments: Any) -> None: ...
    def call(self, function: Callable[..., None], *arguments: Any, future: Future[Any] | None = None) -> None: ...
    def ask(self, timeout: float, function: Callable[..., None], *arguments: Any) -> Reply[Any]: ...
    async def external(self, function: Callable[[Engine, float], T]) -> T: ...


class QueueView(LoopView, Protocol):
    inbox: Inbox
    waiting: WaitingClients

    def put(self, request: Request) -> None: ...
    def read(self, timeout: float, by_lease: bool) -> Reply[LogId]: ...


class PeersView(LoopView, Protocol):
    peers: PeerTable


class LogView(LoopView, Protocol):
    writer: LogWriter


class SessionsView(LoopView, Protocol):
    sessions: SessionKeeper


class WriteLimitView(LoopView, Protocol):
    write_limit: WriteLimit


class LeaderView(StateView, Protocol):
    lease_watchers: dict[Callable[[], None], None]
    write_limit: WriteLimit
    result_watchers: list[Callable[[Sequence[Any]], object]]
