"""Runs an operation, such as a write or a membership change, on this node, by calling the service for its type.
:mod:`.forwarding` finds the node that must run it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from raftkit_core.admin.status import NodeReport
from raftkit_core.errors import ForwardToLeader
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.services.autopilot.driver import Autopilot
from raftkit_core.services.divergence.member import Member
from raftkit_core.services.edits import EditService
from raftkit_core.services.leases import LeaseService
from raftkit_core.services.locks import LockService
from raftkit_core.services.membership import MembershipChanges
from raftkit_core.services.sessions import SessionService
from raftkit_core.services.space import SpaceMonitor
from raftkit_core.services.writes import Envelopes
from raftkit_core.state_machine.interface import RaftStateMachine
from raftkit_core.types.log_id import LogId
from raftkit_core.types.operations import (
    AcquireLock,
    AddLearner,
    ChangeMembership,
    ClientAddressSet,
    CloseSession,
    CompareState,
    Evict,
    GetAutopilot,
    GetReport,
    IfMembership,
    InspectLease,
    KeepLease,
    KeepSession,
    LevelReached,
    LevelsPrepared,
    MeasureSpace,
    MembershipDone,
    OpenSession,
    Operation,
    PauseCommands,
    PrepareEdit,
    PrepareLevels,
    ReleaseLock,
    RequestLevel,
    SetAutopilot,
    SetClientAddress,
    TransferDone,
    TransferLeader,
    Write,
    WriteDone,
)


class OperationRunner:
    """Runs operations on this node, and returns their results in the form that is sent over the network. Raises:
    ForwardToLeader if the operation needs the leader and this node does not lead."""

    def __init__(
        self,
        core: RaftCore,
        machine: RaftStateMachine,
        envelopes: Envelopes,
        members: MembershipChanges,
        sessions: SessionService,
        places: LockService,
        report: Callable[[int], Awaitable[NodeReport]],
        prepare_levels: Callable[[PrepareLevels], Awaitable[LevelsPrepared]],
        member: Member,
        space: SpaceMonitor,
        leases: LeaseService,
        autopilot: Autopilot,
        edits: EditService,
    ) -> None:
        self._core = core
        self._machine = machine
        self._envelopes = envelopes
        self._members = members
        self._sessions = sessions
        self._locks = places
        self._report = report
        self._prepare_levels = prepare_levels
        self._member = member
        self._space = space
        self._leases = leases
        self._autopilot = autopilot
        self._edits = edits

    async def run(self, operation: Operation, timeout: float) -> Any:
        match operation:
            case Write():
                return await self._write(operation, timeout)
            case AddLearner() | ChangeMembership():
                return await self._change_members(operation, None, timeout)
            case IfMembership():
                return await self._change_members(operation.operation, operation.log_id, timeout)
            case CompareState():
                return await self._member.report(operation, timeout)
            case MeasureSpace():
                return await self._space.measure()
            case GetReport():
                return await self._report(operation.events_after)
            case TransferLeader():
                return TransferDone(await self._members.transfer_leader(operation.to, timeout=timeout))
            case OpenSession():
                return await self._sessions.open(operation, timeout)
            case KeepSession():
                return await self._sessions.keep(operation, timeout)
            case CloseSession():
                return await self._sessions.close(operation, timeout)
            case AcquireLock():
                return await self._locks.enter(operation, timeout)
            case ReleaseLock():
                return await self._locks.leave(operation, timeout)
            case Evict():
                return await self._locks.evict(operation, timeout)
            case KeepLease():
                return await self._leases.keep(operation, timeout)
            case InspectLease():
                return await self._leases.inspect(operation, timeout)
            case SetAutopilot() | GetAutopilot():
                return await self._autopilot.run(operation, timeout)
            case PrepareEdit():
                return await self._edits.prepare(operation, timeout)
            case PauseCommands():
                return await self._edits.pause(operation, timeout)
            case PrepareLevels():
                return await self._prepare_levels(operation)
            case RequestLevel():
                return self._request_level(operation)
            case SetClientAddress():
                await self._members.set_client_address(operation.node_id, operation.address, timeout=timeout)
                return ClientAddressSet()

    async def _change_members(
        self, operation: AddLearner | ChangeMembership, if_membership: LogId | None, timeout: float
    ) -> MembershipDone:
        if isinstance(operation, AddLearner):
            done = await self._members.add_learner(
                operation.node_id,
                operation.node,
                blocking=operation.blocking,
                bind=operation.bind,
                if_membership=if_membership,
                timeout=timeout,
            )
        else:
            done = await self._members.change_membership(
                operation.change,
                retain=operation.retain,
                force=operation.force,
                if_membership=if_membership,
                timeout=timeout,
            )
        assert done.membership is not None, "the result of a membership entry is its membership"
        return MembershipDone(done.log_id, done.membership)

    def _request_level(self, operation: RequestLevel) -> LevelReached:
        engine = self._core.engine
        if not engine.is_leader:
            raise ForwardToLeader(f"{engine.config.id} does not lead", leader=engine.known_leader)
        # Encode the command only as a check: this raises ``LevelTooLow`` if the cluster has not yet enabled the feature
        # version that the command needs.
        self._envelopes.encode(self._envelopes.decode(operation.body))
        return LevelReached(self._core.worker.system.raised_at(self._machine.name))

    async def _write(self, operation: Write, timeout: float) -> WriteDone:
        command = self._envelopes.decode(operation.body)  # raises for a bad command
        body = self._envelopes.as_read_here(operation.body, command, is_once=operation.once is not None)
        payload = self._envelopes.around(body, operation.once)
        is_as_decoded = operation.once is None and body is operation.body
        done = await self._core.propose(payload, timeout, command=command if is_as_decoded else None)
        return WriteDone(done.log_id, self._machine.codec.encode_result(done.data))
