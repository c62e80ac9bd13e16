"""Mutants in the simulated disks, connections and state machines that surround the Raft engine."""

import random
from typing import Any
from zlib import crc32

import msgspec

from raftkit_core.engine.commands import AppendInputEntries, DeleteConflictLog, PurgeLog, SaveVote
from raftkit_core.engine.engine import Engine
from raftkit_core.types.log_id import index_of
from raftkit_core.types.messages import Success, VoteResponse
from raftkit_core.types.vote import ZERO_VOTE
from selftest.builders import store_of
from selftest.engines import harness as engine_harness
from selftest.engines import node as engine_node
from selftest.engines.harness import EngineHarness
from selftest.engines.network import HarnessRequests, HarnessWires
from selftest.engines.node import HarnessNode
from selftest.engines.storage import HarnessDisks, HarnessMachines
from selftest.mutants.mutant import Original, Patch, around, mutant

# --- disks ----------------------------------------------------------------------------------------------------------


@mutant("disk-flushes-early", "safety", "engine")
@around(EngineHarness, "carry_out")
def _(original: Original[None], self: EngineHarness, each: HarnessNode) -> None:
    """A disk reports writes as durable before they are."""
    original(self, each)
    engine = each.engine
    if engine is not None and each.write_queue and engine.flushed_io < engine.state.io.last_io:
        engine.on_log_flushed(engine.state.io.last_io, self.clock(each))
        original(self, each)


def _on_write(patch: Patch, change: Any) -> None:
    original = HarnessDisks.write

    def write(self: HarnessDisks, each: HarnessNode, command: Any) -> None:
        replacement = change(self.harness, each, command)
        if replacement is not None:
            original(self, each, replacement)

    patch.set(HarnessDisks, "write", write)


@mutant("disk-loses-the-vote", "safety", "engine")
def _(patch: Patch) -> None:
    """A disk reports a vote as written but drops it."""

    def change(harness: EngineHarness, each: HarnessNode, command: Any) -> Any:
        dropped = isinstance(command, SaveVote) and harness.stream(f"lie {each.id}").random() < 0.2
        return None if dropped else command

    _on_write(patch, change)


@mutant("disk-forgets-the-vote", "safety", "engine")
@around(HarnessNode, "forget")
def _(original: Original[None], self: HarnessNode) -> None:
    """A crash removes the durable vote."""
    original(self)
    if self.life > 1:
        self.disk.vote = ZERO_VOTE


@mutant("disk-loses-the-tail", "safety", "engine")
@around(HarnessNode, "forget")
def _(original: Original[None], self: HarnessNode) -> None:
    """A crash removes the last durable entries."""
    original(self)
    for index in sorted(self.disk.entries)[-2:]:
        del self.disk.entries[index]


@mutant("disk-loses-the-first-write", "safety", "engine")
def _(patch: Patch) -> None:
    """A disk drops the entries of one write in twenty but reports them as written."""

    def change(harness: EngineHarness, each: HarnessNode, command: Any) -> Any:
        dropped = isinstance(command, AppendInputEntries) and harness.stream(f"lie {each.id}").random() < 0.05
        return None if dropped else command

    _on_write(patch, change)


@mutant("disk-keeps-the-truncated", "safety", "engine")
def _(patch: Patch) -> None:
    """Truncated entries are back after a crash."""
    _on_write(patch, lambda harness, each, command: None if isinstance(command, DeleteConflictLog) else command)


@mutant("disk-forgets-the-purge", "safety", "engine")
@around(HarnessNode, "forget")
def _(original: Original[None], self: HarnessNode) -> None:
    """A purge does not store the purged log id."""
    original(self)
    self.disk.purged = None


@mutant("disk-purges-too-much", "safety", "engine")
@around(HarnessDisks, "write")
def _(original: Original[None], self: HarnessDisks, each: HarnessNode, command: Any) -> None:
    """A purge removes one entry too many."""
    original(self, each, command)
    if isinstance(command, PurgeLog):
        each.disk.entries.pop(command.upto.index + 1, None)


@mutant("disk-writes-out-of-order", "safety", "engine")
@around(EngineHarness, "crash")
def _(original: Original[None], self: EngineHarness, each: HarnessNode, for_s: float, pick: int) -> None:
    """A crash keeps a later write but loses an earlier one."""
    if len(each.write_queue) > 1:
        each.write_queue.popleft()
        pick = _all_of(len(each.write_queue))
    original(self, each, for_s, pick)


def _all_of(count: int) -> int:
    """Return a ``pick`` (seed of a crash) for which all ``count`` queued writes reach the disk."""
    return next(pick for pick in range(10_000) if random.Random(pick).randrange(count + 1) == count)


@mutant("disk-changes-an-entry", "safety", "engine")
def _(patch: Patch) -> None:
    """One entry in two hundred is read back with other bytes."""
    original = engine_node.load_state

    def load(each: HarnessNode) -> Any:
        for index, entry in each.disk.entries.items():
            if crc32(f"{each.id} {index}".encode()) % 200 == 0 and entry.kind == 1:
                each.disk.entries[index] = msgspec.structs.replace(entry, payload=entry.payload + b"!")
        return original(each)

    patch.set(engine_harness, "load_state", load)


@mutant("disk-saves-committed-too-far", "safety", "engine")
@around(HarnessDisks, "write")
def _(original: Original[None], self: HarnessDisks, each: HarnessNode, command: Any) -> None:
    """The last index is saved as the commit index."""
    original(self, each, command)
    each.disk.committed = each.disk.last_log_id


# --- connections ----------------------------------------------------------------------------------------------------


@mutant("wire-answers-for-others", "safety", "engine")
@around(HarnessWires, "call")
def _(
    original: Original[None],
    self: HarnessWires,
    source: HarnessNode,
    target: str,
    request: Any,
    handle: Any,
    answered: Any,
    *rest: Any,
    **options: Any,
) -> None:
    """One answer in ten is attributed to another peer."""
    claimed = store_of(target)

    def credited(engine: Any, response: Any) -> None:
        answered(engine, msgspec.structs.replace(response, store_id=claimed))

    wire = self.harness.stream(f"lie {source.id}")
    others = [each for each in self.harness.nodes if each != source.id]
    if wire.random() < 0.1 and hasattr(request, "prev_log_id"):
        original(self, source, wire.choice(others), request, handle, credited, *rest, **options)
    else:
        original(self, source, target, request, handle, answered, *rest, **options)


@mutant("wire-invents-grants", "safety", "engine")
@around(HarnessRequests, "send_vote")
def _(original: Original[None], self: HarnessRequests, each: HarnessNode, command: Any) -> None:
    """Some vote requests get a grant that no voter gave."""
    original(self, each, command)
    life = each.life
    for target in command.targets:

        def granted(target: str = target) -> None:
            if each.life == life and each.engine is not None:
                response = VoteResponse(store_of(target), command.request.vote, True, None)
                each.engine.on_vote_response(command.request.vote, target, response, self.harness.clock(each))
                self.harness.carry_out(each)

        if self.harness.stream(f"lie {each.id}").random() < 0.3:
            self.harness.after(0.3, granted)


@mutant("wire-cuts-batches-short", "safety", "engine")
def _(patch: Patch) -> None:
    """Part of the entries is delivered, but all are reported as appended."""
    original = Engine.handle_append_entries

    def handle(self: Engine, request: Any, request_id: int, now: float) -> None:
        if len(request.entries) > 3:
            request = msgspec.structs.replace(request, entries=request.entries[:-1])
        original(self, request, request_id, now)

    def answered(
        self: Engine, period: int, target: str, epoch: int, seq: int, sent_at: float, response: Any, now: float
    ) -> None:
        entry = None if self.progress is None else self.progress.get(target)
        if entry is not None and isinstance(response, Success) and entry.inflight:
            last = self.log_id_at(entry.inflight[0].last_index)
            if last is not None and index_of(last) > index_of(response.matching):
                response = Success(response.store_id, last)
        progress(self, period, target, epoch, seq, sent_at, response, now)

    progress = Engine.on_replication_progress
    patch.set(Engine, "handle_append_entries", handle)
    patch.set(Engine, "on_replication_progress", answered)


@mutant("wire-drops-the-last-entry", "safety", "engine")
@around(Engine, "handle_append_entries")
def _(original: Original[None], self: Engine, request: Any, request_id: int, now: float) -> None:
    """The first two entries of a batch arrive in the wrong order."""
    if len(request.entries) > 2:
        request = msgspec.structs.replace(
            request, entries=[request.entries[1], request.entries[0], *request.entries[2:]]
        )
    original(self, request, request_id, now)


# --- machines -------------------------------------------------------------------------------------------------------


@mutant("machine-differs-by-node", "safety", "engine")
@around(HarnessMachines, "apply")
def _(original: Original[None], self: HarnessMachines, each: HarnessNode, command: Any) -> None:
    """The state of a state machine depends on its node."""
    if command.upto.index % 7 == 0:
        each.digest = crc32(each.id.encode(), each.digest)
    original(self, each, command)


@mutant("machine-skips", "safety", "engine")
@around(HarnessMachines, "apply")
def _(original: Original[None], self: HarnessMachines, each: HarnessNode, command: Any) -> None:
    """A state machine sometimes skips entries."""
    if self.harness.stream(f"lie {each.id}").random() < 0.01:
        each.applied = command.upto
        assert each.engine is not None
        each.engine.on_applied(command.upto, self.harness.clock(each))
        return
    original(self, each, command)


@mutant("machine-applies-twice", "safety", "engine")
@around(HarnessMachines, "apply")
def _(original: Original[None], self: HarnessMachines, each: HarnessNode, command: Any) -> None:
    """A state machine sometimes applies an entry twice."""
    if each.applied is not None and self.harness.stream(f"lie {each.id}").random() < 0.01:
        each.digest = crc32(b"again", each.digest)
    original(self, each, command)


@mutant("snapshot-of-a-later-state", "safety", "engine")
@around(HarnessMachines, "build")
def _(original: Original[None], self: HarnessMachines, each: HarnessNode) -> None:
    """A snapshot contains a newer state than its log id says."""
    digest = each.digest
    each.digest = crc32(b"later", each.digest)
    original(self, each)
    each.digest = digest
