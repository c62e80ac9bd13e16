"""Mutants in log storage: writes, messages that must wait for them, and recovery."""

from collections.abc import Awaitable
from typing import Any

from raftkit_core.engine.commands import DeleteConflictLog, SaveVote
from raftkit_core.runtime import recovery
from raftkit_core.runtime.command_runner import CommandRunner
from raftkit_core.runtime.log_writer import LogWriter
from raftkit_core.runtime.raft_core import RaftCore
from raftkit_core.storage.interface import LogBatch
from raftkit_core.testing.simulation.sim_disk import SimDisk, SimLogStorage
from raftkit_core.types.log_id import LogId
from selftest.mutants.mutant import Original, Patch, around, instead_of, mutant

# --- the log writer -------------------------------------------------------------------------------------------------


@mutant("writes-not-awaited", "safety", "runtime")
@around(LogWriter, "_start")
def _(original: Original[None], self: LogWriter, write: Any, io_id: int, last_index: int) -> None:
    """A log write counts as durable as soon as it is started."""
    original(self, write, io_id, last_index)
    if io_id and not self._dead:
        self.written = io_id
        self._flushed(io_id)


@mutant("failed-write-retried", "safety", "runtime")
@around(LogWriter, "_finished")
def _(original: Original[None], self: LogWriter, task: Any) -> None:
    """A node continues after a failed write as if it had succeeded."""
    if not task.cancelled() and task.exception() is not None:
        task = task.get_loop().create_future()
        task.set_result(None)
    original(self, task)


@mutant("vote-left-out-of-the-batch", "safety", "runtime")
@around(LogWriter, "_next_batch")
def _(original: Original[Any], self: LogWriter) -> Any:
    """A vote is not written if it is in one batch with entries."""
    io_id, batch, last_index = original(self)
    if batch.vote is not None and batch.entries:
        batch = LogBatch(None, batch.truncate_since, batch.purge_upto, batch.entries, batch.committed)
    return io_id, batch, last_index


@mutant("truncation-not-written", "safety", "runtime")
@around(LogWriter, "submit")
def _(original: Original[None], self: LogWriter, command: Any) -> None:
    """A truncation happens in memory only."""
    if isinstance(command, DeleteConflictLog):
        self.tail.truncate(command.since)
        return
    original(self, command)


@mutant(
    "votes-jump-the-queue",
    "safety",
    "runtime",
    equivalent="a vote that is durable early only makes the node stricter. Entries still wait for their own flush",
)
@around(LogWriter, "submit")
def _(original: Original[None], self: LogWriter, command: Any) -> None:
    """A vote is written before the entries that were queued earlier."""
    original(self, command)
    if isinstance(command, SaveVote) and len(self.queue) > 1:
        self.queue.rotate(1)


@mutant("purge-without-mark", "safety", "runtime")
@around(SimDisk, "_purge")
def _(original: Original[None], self: SimDisk, upto: LogId) -> None:
    """A purge does not store the purged log id."""
    before = self.last_purged
    original(self, upto)
    self.last_purged = before


@mutant("release-without-flush", "safety", "runtime")
def _(patch: Patch) -> None:
    """Messages that must wait for the log are sent at once."""
    patch.set(CommandRunner, "must_wait", lambda self, io_id: False)


@mutant("answers-of-an-old-vote", "safety", "runtime")
def _(patch: Patch) -> None:
    """An answer is sent although the node's vote has changed since."""
    patch.set(
        CommandRunner, "_respond", lambda self, command: self._waiting.respond(command.request_id, command.response)
    )


@mutant("fatal-node-goes-on", "safety", "runtime")
def _(patch: Patch) -> None:
    """A node whose storage failed continues to answer."""
    patch.set(RaftCore, "fail", lambda self, error: None)


# --- recovery and disks ---------------------------------------------------------------------------------------------


@mutant("recovery-ignores-the-snapshot", "safety", "runtime")
@instead_of(recovery, "fit_log_to_snapshot")
async def _(storage: Any, snapshot: Any, log: Any, node_id: str) -> Any:
    """A restarted node keeps a log that contradicts its snapshot."""
    return log


@mutant("disk-syncs-late", "safety", "runtime")
@around(SimDisk, "begin")
def _(original: Original[Any], self: SimDisk, parts: Any, life: int) -> Any:
    """A disk reports a write as durable but loses it in a crash."""
    if life == self.life and parts and self.random.random() < 0.1 and not self.hung and not self.full:
        return None
    return original(self, parts, life)


@mutant("disk-drops-votes", "safety", "runtime")
@around(SimDisk, "_apply")
def _(original: Original[None], self: SimDisk, parts: Any) -> None:
    """A disk reports a vote as written but keeps the old one."""
    original(self, [part for part in parts if part[0] != "vote" or self.random.random() > 0.3])


@mutant("disk-tears-what-it-acknowledged", "safety", "runtime")
@around(SimDisk, "crash")
def _(original: Original[None], self: SimDisk) -> None:
    """A crash removes the last durable entry."""
    original(self)
    if self.entries:
        self.entries.pop()


@mutant("disk-accepts-a-hole", "safety", "runtime")
@around(SimDisk, "_apply")
def _(original: Original[None], self: SimDisk, parts: Any) -> None:
    """A disk loses one entry in fifty and stores the next one after the gap."""
    original(self, [part for part in parts if part[0] != "entry" or self.random.random() > 0.02])


@mutant("log-ends-at-damage", "safety", "runtime", profile="stores")
@around(SimLogStorage, "open")
async def _(original: Original[Awaitable[Any]], self: SimLogStorage, context: Any) -> Any:
    """A store treats the first damaged entry as the end of the log."""
    damaged = [each for each in self.disk.rotten if isinstance(each, int)]
    if damaged:
        self.disk._truncate(min(damaged))
    return await original(self, context)
