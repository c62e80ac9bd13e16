"""Disks and state machines of simulated Raft engines: log writes, applied entries, snapshots."""

from functools import partial
from zlib import crc32

from raftkit_core.engine.commands import (
    AppendInputEntries,
    Commit,
    DeleteConflictLog,
    InstallSnapshot,
    LogCommand,
    PurgeLog,
    SaveLease,
    SaveVote,
)
from raftkit_core.testing.simulation.invariants import InvariantBroken
from raftkit_core.types.entry import MEMBERSHIP, decode_membership
from raftkit_core.types.log_id import index_of, max_log_id
from raftkit_core.types.snapshot import SnapshotMeta
from selftest.engines.environment import HarnessEnvironment
from selftest.engines.node import HarnessNode


class HarnessDisks:
    """The simulated disks. They write queued log commands in batches and report finished writes to the engine."""

    def __init__(self, harness: HarnessEnvironment) -> None:
        self.harness = harness

    def kick(self, each: HarnessNode) -> None:
        """Schedule a write if commands are queued."""
        if each.write_queue and not each.flushing:
            each.flushing = True
            life = each.life
            delay = 0.001 + self.harness.stream(f"disk {each.id}").random() ** 2 * self.harness.faults.disk_delay
            flush = partial(self._flush, each, life, self.harness.now, len(each.write_queue))
            self.harness.after(each.write_seconds or delay, flush)

    def _flush(self, each: HarnessNode, life: int, began: float, queued: int) -> None:
        """Write some of the queued commands, in order. ``queued`` of them were there when the write ``began``."""
        if each.life != life or each.engine is None:
            return
        if each.paused_until > self.harness.now:
            self.harness.after(each.paused_until - self.harness.now, lambda: self._flush(each, life, began, queued))
            return
        each.flushing = False
        each.slowest_write = max(each.slowest_write, self.harness.now - began)
        disk = self.harness.stream(f"disk {each.id}")
        for _ in range(queued if each.write_seconds else disk.randint(1, len(each.write_queue))):
            written = each.write_queue.popleft()
            self.write(each, written)
            io_id = written.io_id
        each.engine.on_log_flushed(io_id, self.harness.clock(each))
        if disk.random() < self.harness.faults.late_flush and each.last_flush:
            self.harness.seen["flush reported late"] += 1
            each.engine.on_log_flushed(each.last_flush, self.harness.clock(each))
        each.last_flush = io_id
        self.harness.carry_out(each)

    def write(self, each: HarnessNode, command: LogCommand) -> None:
        disk = each.disk
        match command:
            case SaveVote(vote=vote):
                self.harness.invariants.saving_vote(each, vote)
                disk.vote = vote
            case SaveLease(lease_ms=lease_ms):
                disk.lease_ms = max(disk.lease_ms, lease_ms)
            case AppendInputEntries(entries=entries):
                self.harness.invariants.appended(each, entries)
            case DeleteConflictLog(since=since):
                self.harness.invariants.truncating(each, since)
                disk.entries = {index: entry for index, entry in disk.entries.items() if index < since}
            case PurgeLog(upto=upto):
                disk.purged = upto
                disk.entries = {index: entry for index, entry in disk.entries.items() if index > upto.index}
                self.harness.invariants.purged(each)
        saved = each.to_save
        rides = self.harness.stream(f"disk {each.id}").random() < 0.5
        if saved is not None and saved.index <= index_of(disk.last_log_id) and rides:
            disk.committed = saved  # the commit index is saved only together with another write


class HarnessMachines:
    """The simulated state machines. They apply entries at once, but take time to build or restore a snapshot."""

    def __init__(self, harness: HarnessEnvironment) -> None:
        self.harness = harness

    def apply(self, each: HarnessNode, command: Commit) -> None:
        assert each.engine is not None
        # Skip entries that are applied already: a snapshot may have been restored since the command was emitted.
        since = max(command.since, index_of(each.applied) + 1)
        if since != index_of(each.applied) + 1:
            raise InvariantBroken(f"S12 at {each.id}: applies {since} after {each.applied}")
        for index in range(since, command.upto.index + 1):
            entry = each.log[index]
            # S15: a node applies only entries that are durable on its own disk.
            self.harness.invariants.acknowledged(each, each.disk.vote, entry.log_id)
            each.digest = crc32(entry.payload, crc32(str(entry.log_id).encode(), each.digest))
            self.harness.invariants.applied(each, index, each.digest)
            if entry.kind == MEMBERSHIP and not decode_membership(entry.payload).is_joint:
                self.harness.seen["uniform membership applied"] += 1
        each.applied = max_log_id(each.applied, command.upto)
        each.engine.on_applied(command.upto, self.harness.clock(each))
        if each.engine.is_leader and index_of(each.applied) >= index_of(each.engine.noop_log_id):
            self.harness.invariants.wrote(index_of(each.applied))

    def build(self, each: HarnessNode) -> None:
        """Build a snapshot of the current state, and publish it later."""
        applied, life = each.applied, each.life
        meta: SnapshotMeta | None = None
        if applied is not None and each.engine is not None:
            members = each.engine.state.membership
            held = members.effective if index_of(members.effective.log_id) <= applied.index else members.committed
            if index_of(held.log_id) <= applied.index:
                meta = SnapshotMeta(applied, held, f"{self.harness.scheduled:x}", sha256=f"{each.digest:x}")

        def publish() -> None:
            if each.life != life or each.engine is None:
                return
            current = each.disk.snapshot
            if meta is not None and (current is None or index_of(current.last_log_id) < index_of(meta.last_log_id)):
                self.harness.seen["snapshot built"] += 1
                self.harness.invariants.publishing(each, meta)
                each.disk.snapshot = meta
            each.engine.on_snapshot_built(meta, self.harness.clock(each))
            self.harness.carry_out(each)

        self.harness.after(self._work_delay(each) * 3, publish)

    def install(self, each: HarnessNode, command: InstallSnapshot) -> None:
        life = each.life
        self.harness.after(self._work_delay(each), lambda: self._install(each, life, command))

    def _install(self, each: HarnessNode, life: int, command: InstallSnapshot) -> None:
        if each.life != life or each.engine is None:
            return
        meta = command.meta
        assert meta.last_log_id is not None
        if meta.last_log_id.index <= index_of(each.applied):
            raise InvariantBroken(f"S24 at {each.id}: installs {meta.last_log_id} over {each.applied}")
        self.harness.invariants.publishing(each, meta)
        current = each.disk.snapshot
        if current is None or index_of(current.last_log_id) < index_of(meta.last_log_id):
            each.disk.snapshot = meta
        held = each.log.get(meta.last_log_id.index)
        if each.log and (held is None or held.log_id != meta.last_log_id):
            is_conflict = held is not None or any(
                known is not None and known[0] != entry.log_id
                for index, entry in each.log.items()
                for known in (self.harness.invariants.committed.get(index),)
            )
            self.harness.seen["snapshot over a conflicting tail" if is_conflict else "snapshot over a shorter log"] += 1
        self.harness.seen["snapshot installed"] += 1
        self.harness.spring("ambush_install", each)
        each.applied, each.digest = meta.last_log_id, int(meta.sha256, 16)
        self.harness.invariants.applied(each, index_of(meta.last_log_id), each.digest)
        each.committed = max_log_id(each.committed, meta.last_log_id)

        def tell() -> None:
            if each.life == life and each.engine is not None:
                each.engine.on_snapshot_installed(meta, command.request_id, self.harness.clock(each))
                self.harness.carry_out(each)

        self.harness.after(self._work_delay(each), tell)

    def _work_delay(self, each: HarnessNode) -> float:
        return 0.001 + self.harness.stream(f"machine {each.id}").random() ** 3 * self.harness.faults.machine_delay
