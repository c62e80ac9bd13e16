"""Mutants in responses to clients, in reads on followers, and in state machines."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import msgspec

from raftkit_core.engine.commands import DeleteConflictLog
from raftkit_core.errors import NotApplied, OutcomeUnknown, RaftError
from raftkit_core.kv.memory import KvStateMachine
from raftkit_core.requests.batch_outcomes import BatchOutcomes
from raftkit_core.requests.forward_batches import ForwardBatches, Outcomes
from raftkit_core.requests.reads import LinearizableReads, SharedReadIndex
from raftkit_core.requests.store_identity import MemberProcesses
from raftkit_core.runtime.command_runner import CommandRunner
from raftkit_core.runtime.pending import WaitingClients
from raftkit_core.runtime.state_machine_worker import StateMachineWorker
from raftkit_core.state_machine.interface import AppliedEntries
from raftkit_core.types.identity import PeerIdentity
from raftkit_core.types.kv import WriteResult
from raftkit_core.types.log_id import LogId
from raftkit_core.types.response import ClientWriteResponse
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant


def _waiters(waiting: WaitingClients) -> list[tuple[int, Any, float]]:
    """All waiting clients: index, future and deadline."""
    return [waiter for queue in waiting.writers.values() for writers in queue for waiter in writers.waiting()]


# --- what clients are told ------------------------------------------------------------------------------------------


@mutant("truncated-is-not-applied", "safety", "runtime")
@around(CommandRunner, "run")
def _(original: Original[None], self: CommandRunner, now: float) -> None:
    """A client is told that its write failed when the entry is truncated, although it may still be committed."""
    commands = self._commands.copy()
    original(self, now)
    for command in commands:
        if not isinstance(command, DeleteConflictLog):
            continue
        for index, future, _ in _waiters(self._waiting):
            if index >= command.since and not future.done():
                future.set_exception(NotApplied("the entry was truncated"))


@mutant("quit-is-not-applied", "safety", "runtime")
@around(CommandRunner, "_close_streams")
def _(original: Original[None], self: CommandRunner) -> None:
    """When a leader steps down, waiting clients are told that their writes failed."""
    original(self)
    for _, future, _ in _waiters(self._waiting):
        if not future.done():
            future.set_exception(NotApplied("leadership was lost"))


@mutant("timeout-is-not-applied", "safety", "runtime")
@around(WaitingClients, "sweep")
def _(original: Original[None], self: WaitingClients, now: float) -> None:
    """A client is told that its write failed when its deadline passes."""
    for _, future, deadline in _waiters(self):
        if not future.done() and deadline <= now:
            future.set_exception(NotApplied("no answer in time"))
    original(self, now)


@mutant("answered-when-appended", "safety", "runtime")
@around(WaitingClients, "wait_for_all")
def _(original: Original[None], self: WaitingClients, first: LogId, messages: Any) -> None:
    """A client gets its answer as soon as the entry is in the leader's log."""
    futures = [future for message in messages for future in message.futures]
    for index, future in enumerate(futures, first.index):
        if not future.done():
            future.set_result(ClientWriteResponse(LogId(first.leader_id, index), WriteResult(index)))
    original(self, first, messages)


@mutant("waiters-by-index-only", "safety", "runtime")
@around(WaitingClients, "_answer")
def _(original: Original[None], self: WaitingClients, writers: Any, log_id: LogId, response: Any) -> None:
    """A client gets the result of whatever entry was committed at its index."""
    writers.leader_id = log_id.leader_id
    original(self, writers, log_id, response)


@mutant("commands-by-index-only", "safety", "runtime")
@around(WaitingClients, "commands_of")
def _(original: Original[list[Any] | None], self: WaitingClients, first: LogId, last: LogId) -> list[Any] | None:
    """A leader applies the command it proposed at an index, even if another leader's entry was committed there."""
    found = (original(self, LogId(leader_id, first.index), LogId(leader_id, last.index)) for leader_id in self.writers)
    return next((commands for commands in found if commands is not None), None)


@mutant("superseded-is-not-applied", "safety", "runtime")
@instead_of(WaitingClients, "superseded")
def _(self: WaitingClients, upto: int) -> None:
    """A client is told that its write failed when a snapshot replaced the entry."""
    for index, future, _ in _waiters(self):
        if index <= upto and not future.done():
            future.set_exception(NotApplied("a snapshot took its place"))


@mutant("stopped-is-not-applied", "safety", "runtime")
@around(WaitingClients, "fail_all")
def _(original: Original[None], self: WaitingClients, make_error: Any) -> None:
    """A node that stops tells waiting clients that their writes failed."""
    for _, future, _ in _waiters(self):
        if not future.done():
            future.set_exception(NotApplied("the node ended"))
    original(self, make_error)


@mutant(
    "waiters-forgotten",
    "liveness",
    "runtime",
    equivalent="every write also has a deadline, which gives the same answer: unknown",
)
def _(patch: Patch) -> None:
    """A client never gets an answer if a snapshot replaced its entry."""
    patch.set(WaitingClients, "superseded", lambda self, upto: None)


@mutant("unknown-is-forgotten", "liveness", "runtime")
def _(patch: Patch) -> None:
    """A write that is not applied before its deadline is never answered."""
    patch.set(WaitingClients, "sweep", lambda self, now: None)


@mutant("batch-swaps-outcomes", "safety", "runtime", profile="bursts")
@around(BatchOutcomes, "_respond")
async def _(original: Original[Awaitable[Outcomes]], self: BatchOutcomes, *arguments: Any) -> Outcomes:
    """The writes of a forwarded batch get each other's outcomes."""
    outcomes = await original(self, *arguments)
    told = outcomes.by_position
    return Outcomes(dict(zip(told, reversed(told.values()), strict=True)), outcomes.ticket)


@mutant("untold-outcome-is-not-applied", "safety", "runtime", profile="bursts")
@around(ForwardBatches, "_ask_for_all")
async def _(original: Original[Awaitable[None]], self: ForwardBatches, *arguments: Any) -> None:
    """If a follower cannot ask for the rest of a batch's outcomes, it tells their clients that the writes failed."""
    try:
        await original(self, *arguments)
    except OutcomeUnknown as error:
        if "did not tell its outcome" not in error.message:
            raise
        raise NotApplied("the leader told no outcome") from error


# --- reads and machines ---------------------------------------------------------------------------------------------


@mutant("read-before-applied", "safety", "runtime")
@instead_of(LinearizableReads, "wait_applied")
async def _(self: LinearizableReads, log_id: LogId | None, timeout: float) -> None:
    """A confirmed read does not wait until its index is applied on this node."""
    await asyncio.sleep(0)  # otherwise a retry loop never yields to other tasks


@mutant("read-without-confirmation", "safety", "runtime")
def _(patch: Patch) -> None:
    """A read returns the local state without confirmation by the leader."""

    async def ensure(self: LinearizableReads, policy: Any, timeout: float) -> LogId:
        applied = self._core.worker.applied
        assert applied is not None
        return applied

    patch.set(LinearizableReads, "ensure", ensure)
    patch.set(LinearizableReads, "confirm", _nothing)


async def _nothing(self: Any, *arguments: Any) -> None:
    return None


@mutant("read-joins-a-call-under-way", "safety", "runtime")
@instead_of(SharedReadIndex, "_call")
async def _(self: SharedReadIndex, policy: Any, before: asyncio.Task[None] | None) -> None:
    """A follower's read uses a call to the leader that was sent before the read began."""
    found: Any
    try:
        found = await self._ask(policy)
    except RaftError as error:
        found = error
    for request_id in self._gathering.pop(policy):
        self._waiting.respond(request_id, (found,))


@mutant("machine-keeps-its-own-clock", "safety", "runtime")
@around(KvStateMachine, "apply")
def _(original: Original[Any], self: KvStateMachine, batch: Any) -> Any:
    """A state machine returns the results of a batch in reverse order."""
    results = original(self, batch)
    return list(reversed(results)) if isinstance(results, list) and len(results) > 1 else results


@mutant("machine-drops-a-command", "safety", "runtime")
@around(KvStateMachine, "apply")
def _(original: Original[Any], self: KvStateMachine, batch: Any) -> Any:
    """A state machine silently skips every fortieth entry."""
    entries = batch.entries
    if len(entries) > 1 and entries[0].log_id.index % 40 == 0:
        if isinstance(entries, AppliedEntries):
            entries.commands[0] = entries.commands[1]
        else:
            entries[0] = msgspec.structs.replace(entries[0], command=entries[1].command)
    return original(self, batch)


@mutant("apply-starts-again", "safety", "runtime")
@around(StateMachineWorker, "restore_published")
async def _(original: Original[Awaitable[Any]], self: StateMachineWorker) -> Any:
    """After a restored snapshot a state machine applies the log from the beginning."""
    applied = self.applied
    meta = await original(self)
    if applied is not None:
        self.applied = applied
        self.applied_index = applied.index
    return meta


# --- copies of stores -----------------------------------------------------------------------------------------------


@mutant("copy-gets-votes", "safety", "runtime", profile="stores")
@instead_of(MemberProcesses, "confirm")
async def _(self: MemberProcesses, peer: PeerIdentity) -> None:
    """A voter does not check which process answers at the candidate's address."""
    return
