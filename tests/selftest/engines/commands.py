"""Runs the commands (write, send, apply) that a simulated node's Raft engine emits, and checks the safety rules."""

from typing import assert_never

from raftkit_core.engine.commands import (
    AppendInputEntries,
    BecomeLeader,
    BuildSnapshot,
    Command,
    Commit,
    ConfirmRead,
    DeleteConflictLog,
    InstallSnapshot,
    PurgeLog,
    QuitLeader,
    RebuildReplicationStreams,
    Replicate,
    ReplicateCommitted,
    ReplicateSnapshot,
    Respond,
    RetireStore,
    SaveLease,
    SaveVote,
    SendHeartbeat,
    SendPreVote,
    SendTransferLeader,
    SendVote,
    SyncMachine,
)
from raftkit_core.engine.engine import Engine
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.types.entry import MEMBERSHIP
from raftkit_core.types.log_id import LogId, index_of, log_id_lt
from raftkit_core.types.messages import (
    Busy,
    Conflict,
    HigherVote,
    InstallSnapshotResponse,
    Success,
    VoteRequest,
    VoteResponse,
)
from selftest.engines.environment import HarnessEnvironment
from selftest.engines.network import HarnessRequests
from selftest.engines.node import Asked, HarnessNode
from selftest.engines.storage import HarnessMachines


class HarnessCommands:
    """Runs one engine command at a time. The caller holds a command back until the log write it needs is durable."""

    def __init__(self, harness: HarnessEnvironment) -> None:
        self.harness = harness
        self._requests = HarnessRequests(harness)
        self._machines = HarnessMachines(harness)

    def check_committed(self, each: HarnessNode, engine: Engine) -> None:
        """If the engine's commit index has advanced, check the new value against the invariants and record it."""
        committed = engine.state.committed
        if committed is not None and committed.index > index_of(each.committed):
            self.harness.invariants.committing(each, each.committed, committed)
            each.committed = committed

    def run(self, each: HarnessNode, engine: Engine, command: Command) -> None:
        match command:
            case AppendInputEntries(entries=entries):
                self.harness.invariants.appending(each, entries)
                each.log.update({entry.index: entry for entry in entries})
                each.write_queue.append(command)
                for entry in entries:
                    if entry.kind == MEMBERSHIP:
                        self.harness.seen["joint entered" if engine.effective.is_joint else "uniform membership"] += 1
            case DeleteConflictLog(since=since):
                self.harness.invariants.cutting(each)
                self.harness.seen["truncation"] += 1
                if any(entry.kind == MEMBERSHIP for index, entry in each.log.items() if index >= since):
                    self.harness.seen["membership reverted"] += 1
                each.log = {index: entry for index, entry in each.log.items() if index < since}
                each.write_queue.append(command)
            case PurgeLog(upto=upto):
                self.harness.seen["purge"] += 1
                if not any(index > upto.index for index in each.log):
                    self.harness.seen["purge of everything"] += 1
                each.log = {index: entry for index, entry in each.log.items() if index > upto.index}
                each.write_queue.append(command)
            case SaveVote() | SaveLease():
                each.write_queue.append(command)
            case SendVote():
                self.harness.invariants.campaigning(each, command.request, self.harness.clock(each))
                self.harness.seen["campaign"] += 1
                self._requests.send_vote(each, command)
            case SendPreVote():
                self.harness.invariants.furthering(each, command.request)
                self._requests.send_vote(each, command)
            case Replicate():
                self.harness.invariants.leading(each, command.vote)
                self._requests.replicate(each, command)
            case ReplicateSnapshot():
                self.harness.invariants.leading(each, command.vote)
                self._requests.replicate_snapshot(each, command)
            case SendHeartbeat() | ConfirmRead():
                if command.period == engine.period:
                    self.harness.invariants.leading(each, command.vote)
                    self._requests.heartbeat(each, command)
                    if isinstance(command, ConfirmRead):
                        self._count_read_round(engine, command)
            case SendTransferLeader():
                self.harness.seen["hand-over asked for"] += 1
                self.harness.invariants.transferring(each)
                self._requests.transfer_leader(each, command)
            case BecomeLeader():
                self.harness.seen["election won"] += 1
                self._lead(each, command)
            case Commit():
                self.check_committed(each, engine)
                each.to_save = command.upto
                self._machines.apply(each, command)
            case BuildSnapshot():
                self._machines.build(each)
            case SyncMachine():
                raise InvariantBroken(f"S13 at {each.id}: asks for a sync, but no state machine here is durable")
            case RetireStore(reason=reason):
                raise InvariantBroken(f"S17 at {each.id}: told that it lost writes, but no disk here does: {reason}")
            case InstallSnapshot():
                self._machines.install(each, command)
            case Respond():
                self._respond(each, engine, command)
            case QuitLeader(reason=reason):
                self.harness.seen["leader removed" if "removed" in reason else "leader stepped down"] += 1
            case RebuildReplicationStreams():
                pass
            case ReplicateCommitted():
                raise AssertionError("the engine was asked for it at once")
            case _:
                assert_never(command)

    def _lead(self, each: HarnessNode, command: BecomeLeader) -> None:
        others = (other.engine for other in self.harness.nodes.values() if other is not each)
        if any(other is not None and other.is_leader for other in others):
            self.harness.seen["two leaders at a time"] += 1
        self.harness.invariants.established(each, command.vote)
        self.harness.spring("ambush_winner", each)

    # --- responses ----------------------------------------------------------------------------------------------------

    def _respond(self, each: HarnessNode, engine: Engine, command: Respond) -> None:
        read = each.reads.pop(command.request_id, None)
        if read is not None:
            if isinstance(command.response, LogId):
                self.harness.seen["read by lease" if read.by_lease else "read confirmed"] += 1
                clocks = {node_id: self.harness.clock(node) for node_id, node in self.harness.nodes.items()}
                self.harness.invariants.read(each, command.response, read, clocks)
            else:
                self.harness.seen["read refused"] += 1
            return
        asked = each.requests.pop(command.request_id, None)
        if asked is None or (command.under is not None and command.under != engine.vote):
            return
        self._check_response(each, engine, command, asked)
        asked.reply(command.response)

    def _check_response(self, each: HarnessNode, engine: Engine, command: Respond, asked: Asked) -> None:
        invariants, request = self.harness.invariants, asked.request
        match command.response:
            case VoteResponse(granted=granted, last_log_id=last_log_id):
                if granted and not asked.is_pre_vote:
                    invariants.granting(each, request, asked)
                elif granted:
                    invariants.willing(each, request, asked.held)
                elif not granted:
                    invariants.refusing(each, request, asked, last_log_id)
                    self._count_refusal(engine, request, asked)
            case Success(matching=matching):
                assert command.under is not None
                invariants.acknowledged(each, command.under, matching)
                invariants.promised(each, request.vote.leader_id, matching)
                self._promise(each, asked)
            case Busy():
                self.harness.seen["answered busy"] += 1
                invariants.answering(each, request.vote)
                self._promise(each, asked)
            case Conflict():
                self.harness.seen["log conflict"] += 1
                invariants.answering(each, request.vote)
                self._promise(each, asked)
            case HigherVote(vote=vote):
                self.harness.seen["higher vote"] += 1
                invariants.answering(each, vote)
            case InstallSnapshotResponse(vote=vote):
                if vote == request.vote:
                    invariants.acknowledged(each, vote, request.meta.last_log_id)
                    invariants.promised(each, vote.leader_id, request.meta.last_log_id)
                else:
                    invariants.answering(each, vote)
            case _:
                pass

    def _promise(self, each: HarnessNode, asked: Asked) -> None:
        lease_s = max(asked.request.lease_ms, self.harness.config.leader_lease_ms) / 1000
        self.harness.invariants.followed(each, asked.request.vote.leader_id, asked.arrived_at + lease_s, asked.at)

    def _count_read_round(self, engine: Engine, command: ConfirmRead) -> None:
        members = engine.effective
        if len(command.peers) < len(members.voter_ids) - 1:
            kind = "a joint membership" if members.is_joint else f"{len(members.voter_ids)} voters"
            self.harness.seen[f"read round asks only some of {kind}"] += 1

    def _count_refusal(self, engine: Engine, request: VoteRequest, asked: Asked) -> None:
        kind = "pre-vote" if asked.is_pre_vote else "vote"
        if asked.arrived_at < engine.state.hold_until or engine.is_leader:
            self.harness.seen[f"{kind} refused by lease"] += 1
        elif log_id_lt(request.last_log_id, engine.state.log.last):
            self.harness.seen[f"{kind} refused by log"] += 1
        else:
            self.harness.seen[f"{kind} refused by vote"] += 1
